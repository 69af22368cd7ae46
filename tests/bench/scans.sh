#!/usr/bin/env bash
# Ten scanners and ten writers on one range of four shards, on three nodes. Fails if a bound of scans.py is missed. Needs the release
# binary, python3, cc and Linux 5.19.
#   LASTS=N         the seconds of a turn, and four times as many with slow syncs (default 5)
#   ROUNDS=N        the turns for each kind of scan (default 3)
#   CASES="..."     some of: usual slots slow
set -euo pipefail
cd "$(dirname "$0")/../.."
# shellcheck source=tests/bench/stores.sh
. tests/bench/stores.sh
# Such a node has four slots for other snapshots.
node_limits="limits.memory-max = \"${MEMORY_MAX_MB}MB\""
node_schedule="split-load = 0"

echo '| case | writes | scans a second | scan ms | write ms | scan over write | writers, times with consistent=false | failed scans | backups |'
echo '|---|---|---:|---:|---:|---:|---:|---:|---:|'
status=0
for case in ${CASES:-usual slots slow}; do
    seconds=${LASTS:-5}
    node_prefix=()
    if [ "$case" = slow ]; then
        cc -O2 -pthread -o "$work/slow" tests/bench/slow.c || fail "slow.c needs Linux 5.19"
        node_prefix=("$work/slow" 100)
        seconds=$((4 * seconds))
    fi
    new_cluster "$case"
    start_all
    for key in bank/025 bank/050 bank/075; do within 60 "a shard begins at $key" first_ctl split $key; done
    within 120 "the cluster is settled" first_ctl settled --calm 1 --wait 0
    mapfile -t addresses < <(each http)
    python3 -B tests/bench/scans.py --case "$case" --seconds "$seconds" --rounds "${ROUNDS:-3}" --binary "$binary" --folder "$work" \
        "${addresses[@]}" || status=1
    each kill_hard
done
exit $status
