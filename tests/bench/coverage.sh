#!/usr/bin/env bash
# Prints the lines of src/ that ordinary seeds never run, by file, and fails if they run less than 95 % of the lines outside
# cli and env/real. Planted bugs and tests do not count. It needs llvm-cov and llvm-profdata of rustc's LLVM version:
# `rustup component add llvm-tools`, or conda-forge's package llvm-tools.
#   tests/bench/coverage.sh [SEEDS [JOBS]]   by default 0..200, and one process for each core
#   LLVM_BIN=DIR                              the folder of the two programs, if it is neither rustup's nor in PATH
#   SIMULATOR=FILE                            an instrumented simulator, such as target/coverage/matrixkv-sim, instead of a build
set -euo pipefail

# Cargo runs this file in place of rustc for the crates of the workspace alone, so no dependency is built again or slowed.
if [ -n "${COVERAGE_WRAPS_RUSTC:-}" ]; then
    # The linker drops a unit that the simulator does not use, and its lines would not count. So each crate is one unit.
    [[ ! ${CARGO_CRATE_NAME:-} =~ ^matrixkv_(backup|base|client|core|env|http|node|redis|server)$ ]] || set -- "$@" -C codegen-units=1
    exec "$@" -C instrument-coverage
fi

cd "$(dirname "$0")/../.."
seeds=${1:-0..200}
jobs=${2:-$(nproc)}
[[ $seeds =~ ^([0-9]+)\.\.([0-9]+)$ ]] || { echo "$seeds: seeds are A..B, as 0..200"; exit 2; }
first=${BASH_REMATCH[1]}
end=${BASH_REMATCH[2]}
[ "$first" -lt "$end" ] || { echo "$seeds has no seed in it"; exit 2; }
SEEDS_PER_PROCESS=5
out=$PWD/target/coverage

PATH=${LLVM_BIN:-$(rustc --print target-libdir)/../bin}:$PATH
llvm=$(rustc -vV | sed -n 's/^LLVM version: \([0-9]*\).*/\1/p')
[[ $(llvm-cov --version 2>&1) == *"version $llvm."* ]] || {
    echo "llvm-cov $llvm is missing: run \`rustup component add llvm-tools\`, or"
    echo "\`micromamba create -p DIR -c conda-forge llvm-tools=$llvm\` and set LLVM_BIN=DIR/bin"
    exit 2
}

mkdir -p "$out"
sim=${SIMULATOR:-$out/matrixkv-sim}
if [ -z "${SIMULATOR:-}" ]; then
    COVERAGE_WRAPS_RUSTC=1 RUSTC_WORKSPACE_WRAPPER=$PWD/tests/bench/coverage.sh CARGO_INCREMENTAL=0 cargo build --profile test -p matrixkv-sim
    # Other scripts must not find an instrumented simulator in the usual place.
    mv "${CARGO_TARGET_DIR:-target}/debug/matrixkv-sim" "$sim"
fi

# Threads of one process would fight for the same counters, so each process runs one seed at a time. A seed that fails has
# still run its lines, and a sweep has to judge it.
rm -f "$out"/*.profraw "$out"/*.log
# shellcheck disable=SC2016 # The inner shell expands its arguments.
for ((from = first; from < end; from += SEEDS_PER_PROCESS)); do
    echo "$from..$((from + SEEDS_PER_PROCESS < end ? from + SEEDS_PER_PROCESS : end))"
done | LLVM_PROFILE_FILE=$out/%m.profraw xargs -P "$jobs" -n 1 \
    bash -c '"$0" sweep --jobs 1 --seeds "$2" >"$1/$2.log" || [ $? -eq 1 ]' "$sim" "$out"
grep -H 'seeds failed' "$out"/*.log || true

llvm-profdata merge --sparse "$out"/*.profraw -o "$out/seeds.profdata"
llvm-cov export --format=lcov --skip-functions --instr-profile "$out/seeds.profdata" "$sim" >"$out/seeds.lcov"
awk -v root="$PWD/" -v seeds="$seeds" -f tests/bench/coverage.awk "$out/seeds.lcov"
