#!/usr/bin/env bash
# The seeds of a small test of a user's program in a CPU minute, for record.sh.
set -euo pipefail
cd "$(dirname "$0")/../.."
SEEDS=200
program=$(cargo test --no-run 2>&1 | sed -n 's|.*programs/main.rs (\(.*\))|\1|p')
TIMEFORMAT='%U %S'
cpu=$({ time MATRIXKV_SEED=0..$SEEDS "$program" a_retry_with_a_receipt_pays_once >/dev/null; } 2>&1)
{
    printf '| test | seeds in a CPU minute |\n|---|---:|\n'
    awk -v seeds=$SEEDS '{ printf "| payments during 15 s of faults | %d |\n", seeds * 60 / ($1 + $2) }' <<<"$cpu"
} | tee -a "${FIGURES:-/dev/null}"
