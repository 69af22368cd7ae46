#!/usr/bin/env bash
# What clients notice of changes in a cluster of four nodes: the memory after 100,000 writes, how long writes take while other shards
# split and move, and the time from `kill -9` of a leader to the next write. Needs the release binary, curl and jq.
set -euo pipefail
cd "$(dirname "$0")/../.."
. tests/support/nodes.sh
say() { :; }
# shard START: the shard that begins at this key.
shard() { curl -s "$(http 0)/shards" | jq --arg start "$1" '.shards[] | select(.range.start == $start)'; }
store_of() { curl -s "$(http "$1")/shards?local=true" | jq '."store-id"'; }
# load PREFIX: 20,000 keys with values of 64 to 1,024 bytes.
load() {
    awk -v prefix="$1" 'BEGIN { for (n = 0; n < 20000; n++) printf "%s%09d\t%0" (64 + n * 31 % 961) "d\n", prefix, n, n }' >"$work/pairs"
    ctl "$all" load --in-flight 64 "$work/pairs" >"$work/load.out" 2>&1 || fail "the load"
}
settle() { ctl "$all" settled --even 1000 --calm 2 >"$work/settled.out" 2>&1 || fail "the cluster does not settle"; }
# The loads must not split the shard that is measured.
node_schedule="split-load = 0"
start_all

for _ in 1 2 3 4 5; do load bench; done
echo "memory of the largest node after 100,000 writes of 20,000 keys: $(memory) MB" | figures

times=()
for _ in $(seq 10); do
    settle
    store=$(shard "" | jq '.replicas[] | select(.role == "L")."store-id"')
    for node in "${nodes[@]}"; do [ "$(store_of "$node")" != "$store" ] || leader=$node; done
    killed=$(date +%s%N)
    kill_hard "$leader"
    within 20 "a write is done" curl -sf "$(http $(((leader + 1) % 4)))/set" -d '{"key":"k","value":"v"}'
    times+=($((($(date +%s%N) - killed) / 1000000)))
    start "$leader"
    within 60 "the node is back" is_ready "$leader"
done
printf '%s\n' "${times[@]}" | sort -n | awk '{ ms[NR] = $1 } END {
    printf "kill -9 of the leader to the next write, %d times: median %.0f ms, the longest %d ms\n", NR, (ms[5] + ms[6]) / 2, ms[NR]
}' | figures

# Splits 2 MB off the other keys, and has one replica of that part rebuilt on the fourth node.
split_and_move() {
    local key
    key=$(printf 'other%09d' $(($1 * 3000)))
    ctl "$all" split "$key"
    sleep 1
    # Prophet may move the same replica meanwhile.
    within 20 "a replica is removed" remove_follower "$key"
}
remove_follower() { ctl "$all" remove-replica $(shard "$1" | jq '."shard-id", first(.replicas[] | select(.role == "F"))."store-id"'); }
writes() { ctl "$all" bench --clients 16 --keys 10000 --rate 1000 --seconds 15 | sed -n "s/^all writes */$1 /p" | figures; }
ctl "$all" split other >/dev/null
load other
settle
writes "writes to one shard, the others calm     "
for part in 6 5 4; do sleep 1 && split_and_move "$part"; done >"$work/moves.out" 2>&1 &
load=$!
writes "the same, while 3 others split and move  "
wait "$load" || fail "a split or a move"
load=
