#!/usr/bin/env bash
# Runs the tests that `cargo test` skips and whose reason ends in "run by `.ci/run`", or a short comparison with a real etcd.
# `simulated` and `real` add the test programs that `test = false` keeps out of `cargo test`.
#   .ci/longer.sh simulated|real|etcd
set -euo pipefail
cd "$(dirname "$0")/.."

case ${1:-} in
    simulated) binaries=(--test runs) files=(sim/tests/runs) whole=(--lib) ;;
    real) binaries=(--test cluster) files=(tests/cluster) whole=(--test programs) ;;
    etcd)
        # Other versions answer differently, and the verdict must not follow Debian's.
        version=$("${ETCD:-$(bash tests/bench/newest-etcd.sh)}/etcd" --version) || true
        [[ $version == *"Version: 3.5."* ]] || { echo "no etcd 3.5 can be had; name its folder in ETCD" && exit 77; }
        MATRIXKV=${MATRIXKV:-target/debug/matrixkv} REQUESTS=1000 SEED=1 KILLS=0 exec bash tests/soak/etcd/compare.sh
        ;;
    *) echo "usage: .ci/longer.sh simulated|real|etcd" >&2 && exit 2 ;;
esac
mapfile -t names < <(grep -rhA1 '^#\[ignore = ".*run by .\.ci/run."\]' "${files[@]}" | sed -nE 's/.*fn ([a-z0-9_]+)\(.*/::\1/p')
status=0
cargo test --no-fail-fast "${whole[@]}" || status=$?
cargo test --no-fail-fast "${binaries[@]}" -- --ignored "${names[@]}" || status=$?
exit "$status"
