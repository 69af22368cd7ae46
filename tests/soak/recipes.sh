#!/usr/bin/env bash
# Runs the recipes of docs/reference/locks.md, and `ctl lock`, while real nodes are killed, paused and cut off.
#   tests/soak/recipes.sh [SIMULATOR SERVER]
set -euo pipefail
cd "$(dirname "$0")/../.."
sim=${1:-target/release/matrixkv-sim}
server=$(realpath "${2:-target/release/matrixkv}")
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

awk '/^```/ { inside = $0 == "```python"; next } inside' docs/reference/locks.md >"$work/recipe.py"
for seed in ${SEEDS:-1 2 3}; do
    PYTHONPATH=$work "$sim" chaos --seed "$seed" --seconds 45 --server "$server" -- \
        python3 -B tests/soak/clients/test_recipes.py "$server" 45
done
