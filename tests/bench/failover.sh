#!/usr/bin/env bash
# The time from `kill -9` or SIGSTOP of a leader to the next write, on four nodes with 20,000 keys. Then the time from a hung disk until
# every shard has served through every other node, on five nodes with 100 shards. Needs the release binary, cc, curl and jq.
#   KILLS=N   how often the leader is killed, how often it is frozen, and how often a disk hangs (default 10)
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
stop_all

cc -shared -fPIC -o "$work/hung_syncs.so" tests/support/hung_syncs.c
nodes=(10 11 12 13 14) has_short_down_times=false
for node in "${nodes[@]}"; do
    node_prefix=(env "LD_PRELOAD=$work/hung_syncs.so" "HUNG_SYNCS=$work/hung$node")
    start "$node"
done
within 60 "every shard has three voters" has_three_voters
for key in {01..99}; do within 20 "the shards are split" first_ctl split "$key"; done

# serve_all NODE: reads all shards, one after the other, and beside that writes to each.
serve_all() {
    local key id=$RANDOM$RANDOM reader
    within 30 "a scan is done" curl -sf "$(http "$1")/scan" &
    reader=$!
    for key in {00..99}; do
        printf 'next\nurl = "%s/set"\nheader = "Idempotency-Key: %s"\ndata = "{\\"key\\":\\"%s\\",\\"value\\":\\"v\\"}"\nfail\n' \
            "$(http "$1")" "$id" "$key"
    done | tail -n +2 >"$work/writes$1"
    within 30 "all writes are done" curl -sZ --parallel-immediate --parallel-max 100 --fail-early --config "$work/writes$1"
    wait $reader
}
# hang NODE: adds the milliseconds until all others have served all shards to the file `hangs`.
hang() {
    local node struck servers=() server
    within 180 "the cluster is calm" first_ctl settled --calm 2 --wait 10
    # So each node knows the present leaders, and has to find out that they are gone.
    for node in "${nodes[@]}"; do serve_all "$node"; done
    : >"$work/hung$1"
    struck=$(date +%s%N)
    for node in "${nodes[@]}"; do
        [ "$node" != "$1" ] || continue
        serve_all "$node" &
        servers+=($!)
    done
    for server in "${servers[@]}"; do wait "$server" || fail "a node does not serve"; done
    echo $((($(date +%s%N) - struck) / 1000000)) >>"$work/hangs"
    [ -s "$work/hung$1" ] || fail "no sync of node$1 has hung"
    rm "$work/hung$1"
}
for round in $(seq "${KILLS:-10}"); do hang "${nodes[round % 5]}"; done

printf '| time until the next write | median ms | maximum ms |\n|---|---:|---:|\n'
for faults in 'kills of the leader' 'freezes of the leader' 'hangs of a disk among five nodes, for all of 100 shards'; do
    sort -n "$work/${faults%% *}" | awk -v faults="$faults" '{ ms[NR] = $1 } END {
        printf "| %d %s | %.0f | %d |\n", NR, faults, (ms[int((NR + 1) / 2)] + ms[int(NR / 2) + 1]) / 2, ms[NR]
    }'
done
