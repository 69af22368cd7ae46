#!/usr/bin/env bash
# The time from `kill -9` of a leader to the next write, on four nodes with 20,000 keys. Needs the release binary, curl and jq.
#   KILLS=N   how often the leader is killed (default 10)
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

times=()
for _ in $(seq "${KILLS:-10}"); do
    ctl "$all" settled --even 1000 --calm 2 >"$work/settled.out" 2>&1 || fail "the cluster does not settle"
    leading=$(curl -s "$(http 0)/shards" | jq '.shards[] | select(.range.start == "").replicas[] | select(.role == "L")."store-id"')
    leader=
    for node in "${nodes[@]}"; do [ "$(store_of "$node")" != "$leading" ] || leader=$node; done
    [ -n "$leader" ] || fail "no node leads the shard"
    killed=$(date +%s%N)
    kill_hard "$leader"
    within 20 "a write is done" curl -sf "$(http $(((leader + 1) % 4)))/set" -d '{"key":"k","value":"v"}'
    times+=($((($(date +%s%N) - killed) / 1000000)))
    start "$leader"
    within 60 "the node is back" is_ready "$leader"
done
printf '%s\n' "${times[@]}" | sort -n | awk '{ ms[NR] = $1 } END {
    print "| time until the next write | median ms | maximum ms |\n|---|---:|---:|"
    printf "| %d kills of the leader | %.0f | %d |\n", NR, (ms[int((NR + 1) / 2)] + ms[int(NR / 2) + 1]) / 2, ms[NR]
}'
