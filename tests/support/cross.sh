# shellcheck shell=bash
# Sourced in the root of the checkout by the scripts that compile for another machine. Their tools and builds stay in $cross.
#   CROSS=FOLDER   instead of target/cross
cross=$(realpath -m "${CROSS:-target/cross}")
mkdir -p "$cross"

skip() { echo "skipped: $*" && exit 77; }

# has_target TARGET: whether the Rust in PATH has that standard library, as after `rustup target add`.
has_target() { [ -d "$(rustc --print target-libdir --target "$1")" ]; }

# use_conda_rust VERSION PACKAGE: puts conda-forge's Rust into PATH, with one more of its packages.
use_conda_rust() {
    local prefix=$cross/$2-$1
    # The dependencies are a C toolchain, which this machine has already.
    [ -x "$prefix/bin/cargo" ] || micromamba create --yes --quiet --no-deps --override-channels --channel conda-forge --prefix "$prefix" \
        "rust=$1" "rust-std-$(rustc --print host-tuple)=$1" "$2=$1" || return
    PATH=$prefix/bin:$PATH
}

# These builds run only once.
export CARGO_INCREMENTAL=0
