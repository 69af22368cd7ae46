#!/usr/bin/env bash
# The time from `kill -9` or SIGSTOP of a leader to the next write, on four nodes with 20,000 keys. Needs the release binary, curl and jq.
#   KILLS=N   how often the leader is killed, and how often it is frozen (default 10)
set -euo pipefail
cd "$(dirname "$0")/../.."
. tests/bench/stores.sh
store=matrixkv cluster=failover keys=20000 has_short_down_times=true
store_of() { curl -s "$(http "$1")/shards?local=true" | jq '."store-id"'; }
# The load must not split the shard that is measured.
node_schedule="split-load = 0"
build_client matrixkv http
start_all
load_keys

# fail_over kills|freezes: strikes the leader once, brings it back, and adds the milliseconds until the next write to that file.
fail_over() {
    local leading leader='' node struck
    ctl "$all" settled --even 1000 --calm 2 >"$work/settled.out" 2>&1 || fail "the cluster does not settle"
    leading=$(curl -s "$(http 0)/shards" | jq '.shards[] | select(.range.start == "").replicas[] | select(.role == "L")."store-id"')
    for node in "${nodes[@]}"; do [ "$(store_of "$node")" != "$leading" ] || leader=$node; done
    [ -n "$leader" ] || fail "no node leads the shard"
    struck=$(date +%s%N)
    if [ "$1" = kills ]; then kill_hard "$leader"; else kill -STOP "${pids[$leader]}"; fi
    within 20 "a write is done" curl -sf "$(http $(((leader + 1) % 4)))/set" \
        -H "Idempotency-Key: $struck" -d '{"key":"k","value":"v"}'
    echo $((($(date +%s%N) - struck) / 1000000)) >>"$work/$1"
    if [ "$1" = kills ]; then start "$leader"; else kill -CONT "${pids[$leader]}"; fi
    within 60 "the node is back" is_ready "$leader"
}

for faults in kills freezes; do
    for _ in $(seq "${KILLS:-10}"); do fail_over "$faults"; done
done
printf '| time until the next write | median ms | maximum ms |\n|---|---:|---:|\n'
for faults in kills freezes; do
    sort -n "$work/$faults" | awk -v faults="$faults" '{ ms[NR] = $1 } END {
        printf "| %d %s of the leader | %.0f | %d |\n", NR, faults, (ms[int((NR + 1) / 2)] + ms[int(NR / 2) + 1]) / 2, ms[NR]
    }'
done
