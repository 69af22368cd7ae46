#!/usr/bin/env bash
# Formats all Rust. `cargo fmt` does not follow the modules that the macro of sim/src/tools/workload/mod.rs declares, nor [patch],
# and the programs of the soak belong to no crate here.
#   .ci/format.sh [--check]
set -euo pipefail
cd "$(dirname "$0")/.."
cargo fmt --all -- "$@"
rustfmt --edition 2024 "$@" sim/src/tools/workload/*/mod.rs .cargo/protobuf-build/lib.rs tests/soak/worker-pool/*.rs tests/soak/etcd/*.rs tests/bench/*.rs
