#!/usr/bin/env bash
# Formats all Rust. `cargo fmt` does not follow the modules that the lists of workloads, scenarios and checks declare, nor [patch],
# and the programs of the soak belong to no crate here.
#   .ci/format.sh [--check]
set -euo pipefail
cd "$(dirname "$0")/.."
cargo fmt --all -- "$@"
rustfmt --edition 2024 "$@" sim/src/workload/*/mod.rs sim/src/search/scenarios/*.rs sim/story/src/check/online/*.rs \
    .cargo/protobuf-build/lib.rs tests/soak/worker-pool/*.rs tests/soak/etcd/*.rs tests/bench/*.rs
