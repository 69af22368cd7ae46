#!/usr/bin/env bash
# The whole workspace, with its tests, passes `cargo check` for a Mac with Apple Silicon. Nothing is linked or run.
# Zig, from PyPI, compiles the C of the dependencies. Needs python3-venv, and `rustup target add aarch64-apple-darwin` or micromamba.
# Exit status 77: these tools cannot be had.
set -euo pipefail
cd "$(dirname "$0")/../.."
. tests/support/cross.sh
target=aarch64-apple-darwin

has_target $target || use_conda_rust 1.100 rust-std-$target || skip "this needs \`rustup target add $target\`, or micromamba"
[ -x "$cross/zig/bin/pip" ] || python3 -m venv "$cross/zig" || skip "this needs python3-venv"
"$cross/zig/bin/pip" install --quiet --disable-pip-version-check ziglang==0.17.1 cargo-zigbuild==0.24.1 || skip "pip cannot get Zig"

PATH=$cross/zig/bin:$PATH cargo-zigbuild check --locked --workspace --all-targets --test programs --target $target --target-dir "$cross/macos"
