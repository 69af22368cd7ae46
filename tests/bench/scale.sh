#!/usr/bin/env bash
# One round for record.sh: what three, six and nine nodes would serve if each had a core, which is the number of requests for one
# CPU second of the busiest node. There are 20 shards and 64 connections for each node. Needs the release binary.
#   LASTS=N       seconds of each measurement (default 20), in four turns with those of the other clusters
#   NODES=...     the sizes of the clusters (default "3 6 9"); the first one is the base of the ratios
# shellcheck disable=SC2034,SC2154 # stores.sh shares these variables
set -euo pipefail
cd "$(dirname "$0")/../.."
binary=${MATRIXKV:-target/release/matrixkv} lasts=${LASTS:-20}
read -ra sizes <<<"${NODES:-3 6 9}"
# shellcheck source=/dev/null
. tests/bench/stores.sh
case=scale store=matrixkv keys=20000
SHARDS_PER_NODE=20 CONNECTIONS_PER_NODE=64 TURNS=4

rust_client=${RUST_CLIENT:-$(cargo build --release --bench rust-client --message-format=json |
    sed -n 's/.*"executable":"\([^"]*rust_client[^"]*\)".*/\1/p')}
build_client matrixkv http

# The prefix of the command of node N. A node with a core of its own has one worker thread, and is not preempted whenever it sends
# a message to another node. Without this, a larger cluster pays for more switches between its processes on the shared cores.
# The client goes before all nodes, or nine of them would starve it, and then wake for single requests.
as_with_own_core() {
    echo nice -n 15 chrt --batch 0 taskset --cpu-list "$(python3 -c "import os; cores = sorted(os.sched_getaffinity(0)); print(cores[$1 % len(cores)])")"
}
# The CPU time of each node so far, in hundredths of a second.
cpu() {
    local pid
    for pid in ${pids_of[$cluster]}; do awk '{ printf "%d ", $14 + $15 }' "/proc/$pid/stat"; done
}
# Prints what `ask` prints, for the Rust client.
ask_in_rust() {
    local n addresses=()
    for ((n = 0; n < nodes; n++)); do addresses+=("$(at "$n" 0)"); done
    "$rust_client" "$1" "$keys" "$2" "$3" "${addresses[@]}"
}
# The number of different sets of nodes that hold a shard.
replica_sets() {
    curl -s "http://$(at 0 0)/shards" | python3 -c '
import json, sys
print(len({frozenset(replica["store-id"] for replica in shard["replicas"]) for shard in json.load(sys.stdin)["shards"]}))'
}

for nodes in "${sizes[@]}"; do
    cluster=nodes$nodes
    start "$binary"
    shards=$((SHARDS_PER_NODE * nodes))
    for ((n = 1; n < shards; n++)); do
        "$program" ctl --node "$(at 0 0)" split "$(printf 'bench-%09d' $((keys * n / shards)))" >/dev/null || fail "a split"
    done
done
for nodes in "${sizes[@]}"; do
    cluster=nodes$nodes
    within 600 "the shards are balanced" "$program" ctl --node "$(at 0 0)" settled --calm 3 --wait 0
    ask load 256 3600 >/dev/null
done

for client in plain Rust; do
    for test in set get; do
        # The speed of a shared machine drifts by a third within a minute.
        for _ in $(seq $TURNS); do
            for nodes in "${sizes[@]}"; do
                cluster=nodes$nodes
                await_calm
                before=$(cpu)
                if [ $client = plain ]; then asking=ask; else asking=ask_in_rust; fi
                found=$($asking $test $((CONNECTIONS_PER_NODE * nodes)) $(((lasts + TURNS - 1) / TURNS)))
                echo "$client $test $nodes $(replica_sets) $found $before $(cpu)"
            done
        done
    done
done | awk -v turns=$TURNS '
    BEGIN {
        print "| client | test | nodes | sets of replicas | wrong | CPU µs of all nodes | requests for a CPU second of the busiest node | over the first |"
        print "|---|---|---:|---:|---:|---:|---:|---:|"
    }
    {
        row = $1 " " $2 " " $3
        requests[row] += $5
        wrong[row] += $9
        all = busiest = 0
        for (node = 0; node < $3; node++) {
            used[row, node] += ($(10 + $3 + node) - $(10 + node)) / 100
            all += used[row, node]
            if (used[row, node] > busiest) busiest = used[row, node]
        }
        if (++taken[row] < turns) next
        rate = requests[row] / busiest
        if (!(($1, $2) in base)) base[$1, $2] = rate
        printf "| %s | %s | %d | %d | %d | %.0f | %.0f | %.2f |\n", $1, $2, $3, $4, wrong[row], all * 1e6 / requests[row], rate, rate / base[$1, $2]
    }' | tee -a "${FIGURES:-/dev/null}"
