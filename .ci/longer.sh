#!/usr/bin/env bash
# Runs the tests that `cargo test` skips and whose reason ends in "run by `.ci/run`".
set -euo pipefail
cd "$(dirname "$0")/.."

# marked FOLDER: the names of such tests in it.
marked() { grep -rhA1 '^#\[ignore = ".*run by .\.ci/run."\]' "$1" | sed -nE 's/.*fn ([a-z0-9_]+)\(.*/\1/p'; }
mapfile -t simulated < <(marked sim/tests/runs)
mapfile -t real < <(marked tests/cluster)

# The tests on real processes mostly wait, and the simulations use the time in between.
nice cargo test --test runs -- --ignored "${simulated[@]}" &
status=0
cargo test --test cluster -- --ignored "${real[@]}" || status=$?
wait $!
exit "$status"
