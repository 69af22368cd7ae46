#!/usr/bin/env bash
# Runs the locks of docs/locks.md, and retries in a session, while real nodes are killed, paused and cut off. Needs
# python3 with venv.
#   tests/soak/recipes.sh [SIMULATOR SERVER]
set -euo pipefail
cd "$(dirname "$0")/../.."
sim=${1:-target/release/matrixkv-sim}
server=$(realpath "${2:-target/release/matrixkv}")
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

python3 -m venv "$work/venv"
"$work/venv/bin/pip" -q install --no-compile --disable-pip-version-check aetcd==1.0.0 grpcio==1.86.1 protobuf==7.37.1 redis
export no_proxy='*'
# A holder whose answer is lost keeps the lock for its TTL, so a shorter run may have too few grants to judge.
for seed in ${SEEDS:-1 2 3}; do
    "$sim" chaos --seed "$seed" --seconds 70 --server "$server" -- "$work/venv/bin/python" -B tests/soak/clients/test_recipes.py "$server" 70
done
