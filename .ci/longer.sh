#!/usr/bin/env bash
# Runs the tests that `cargo test` skips and whose reason ends in "run by `.ci/run`".
set -euo pipefail
cd "$(dirname "$0")/.."

# marked PATH...: the names of such tests there.
marked() { grep -rhA1 '^#\[ignore = ".*run by .\.ci/run."\]' "$@" | sed -nE 's/.*fn ([a-z0-9_]+)\(.*/\1/p'; }
mapfile -t simulated < <(marked sim/tests/runs sim/tests/engine_crash*)
mapfile -t real < <(marked tests/cluster)

# The tests on real processes mostly wait, and the simulations use the time in between.
nice cargo test --no-fail-fast --test runs --test engine_crash -- --ignored "${simulated[@]}" &
status=0
cargo test --test cluster -- --ignored "${real[@]}" || status=$?
wait $!
exit "$status"
