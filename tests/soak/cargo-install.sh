#!/usr/bin/env bash
# Installs the last commit as a user would, outside the checkout: from a git URL, and from what `cargo package` makes.
# Each time `demo` must serve, and the simulator's `run`, `check` and `chaos` must pass.
#   tests/soak/cargo-install.sh [OPTIONS OF CARGO INSTALL]   --debug is quicker
#   CARGO_TARGET_DIR=FOLDER                                  keeps what was built for the next run
set -euo pipefail
cd "$(dirname "$0")/../.."
say() { echo "ok: $*"; }
fail() {
    echo "FAILED: $*"
    exit 1
}
. tests/support/within.sh

work=$(mktemp -d)
demo=
trap '[ -z "$demo" ] || { kill "$demo"; wait "$demo"; } || true; rm -rf "$work"' EXIT
git clone --quiet . "$work/source"
cd "$work"
unset RUSTFLAGS
export CARGO_TARGET_DIR=${CARGO_TARGET_DIR:-$work/target}
install=(cargo install --quiet --locked "$@")
flag='--cfg madsim'
grep -qF "RUSTFLAGS='$flag' cargo install --locked --git" source/docs/install.md || fail "the manual has another install line"

# demo_serves ROOT
demo_serves() {
    "$1/bin/matrixkv" demo --dir "$1/demo" >demo.txt 2>&1 &
    demo=$!
    within 120 "$1: the demo is up" grep -q 'node3 .*http://' demo.txt
    mapfile -t urls < <(grep -E '^ +node[0-3] ' demo.txt | grep -oE 'http://[0-9.:]+')
    within 30 "$1: a write on node0" curl -fs -m 8 -d '{"key":"k","value":"installed"}' "${urls[0]}/set"
    [[ $(curl -s -m 8 "${urls[3]}/get?key=k") = *'"value":"installed"'* ]] || fail "$1: node3 does not read it"
    kill "$demo"
    wait "$demo"
    demo=
}

# simulator_works ROOT
simulator_works() {
    "$1/bin/matrixkv-sim" run --seed 1 --seconds 10 --history history.jsonl
    "$1/bin/matrixkv-sim" check history.jsonl
    # With CARGO, as under the tests of another project.
    CARGO=$(command -v cargo) "$1/bin/matrixkv-sim" chaos --seed 1 --seconds 10
    say "$1: run, check and chaos"
}

"${install[@]}" --root from-git --git "file://$work/source" matrixkv
RUSTFLAGS=$flag "${install[@]}" --root from-git --git "file://$work/source" matrixkv-sim
demo_serves from-git
simulator_works from-git

(cd source && cargo package --quiet --locked --workspace --no-verify --target-dir "$work/packed")
patches=()
for package in matrixkv matrixkv-{backup,base,client,core,ctl,env,etcd,http,node,redis,server,checker,story,sim-env,etcd-sim,sim}; do
    mkdir "$package"
    tar -xzf packed/package/"$package"-[0-9]*.crate --strip-components=1 -C "$package"
    # The packages are in no registry, so cargo is told where they find each other.
    patches+=(--config "patch.crates-io.$package.path='$work/$package'")
done
RUSTFLAGS=$flag "${install[@]}" --root from-packages --path matrixkv-sim "${patches[@]}"
# The server needs no flag.
"${install[@]}" --root from-packages --path matrixkv "${patches[@]}"
demo_serves from-packages
simulator_works from-packages

! "${install[@]}" --root no-flag --git "file://$work/source" matrixkv-sim 2>error.txt || fail "it builds without the flag"
grep -F "RUSTFLAGS='$flag'" error.txt || fail "the error does not name the flag: $(cat error.txt)"
say "without the flag, the error names it"
