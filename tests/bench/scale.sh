#!/usr/bin/env bash
# One round for record.sh: what three, six and nine nodes would serve if each had a core, which is the number of requests for one
# CPU second of the busiest node. There are 20 shards and 64 connections for each node. Needs the release binary.
#   LASTS=N       seconds of each measurement (default 20), in four turns with those of the other clusters
#   NODES=...     the sizes of the clusters (default "3 6 9 3x3"); the first one is the base of the ratios. `3x3` is three
#                 separate clusters of three nodes under load at once: the most that nine nodes can reach on this machine
# shellcheck disable=SC2034,SC2154 # stores.sh shares these variables
set -euo pipefail
cd "$(dirname "$0")/../.."
binary=${MATRIXKV:-target/release/matrixkv} lasts=${LASTS:-20}
read -ra sizes <<<"${NODES:-3 6 9 3x3}"
# shellcheck source=/dev/null
. tests/bench/stores.sh
case=scale store=matrixkv keys=20000
SHARDS_PER_NODE=20 CONNECTIONS_PER_NODE=64 TURNS=4

build_rust_client
build_client matrixkv http

# All nodes share the first core, and the clients have the others. Nodes on a less crowded core would spend its spare time on
# smaller batches, and pass for the busiest ones.
read -r first_core other_cores < <(python3 -c '
import os
first, *others = sorted(os.sched_getaffinity(0))
print(first, ",".join(map(str, others or [first])))')
# The prefix of a node's command. A node with a core of its own has one worker thread, and is not preempted whenever it sends a
# message to another node. Without this, a larger cluster pays for more switches between its processes.
as_with_own_core() { echo chrt --batch 0 taskset --cpu-list "$first_core"; }
# Makes `nodes` and `clusters` those of this size.
choose() {
    local count=1
    [[ $1 != *x* ]] || count=${1%x*}
    nodes=${1#*x}
    mapfile -t clusters < <(seq -f "nodes$1.%g" "$count")
}
# The CPU time of each node so far, in hundredths of a second.
cpu() {
    local cluster pid
    for cluster in "${clusters[@]}"; do
        for pid in ${pids_of[$cluster]}; do awk '{ printf "%d ", $14 + $15 }' "/proc/$pid/stat"; done
    done
}
# ask_all CLIENT OP: prints the number of requests to all clusters, and how many went wrong.
ask_all() {
    local cluster asking=ask
    [ "$1" = plain ] || asking=ask_in_rust
    for cluster in "${clusters[@]}"; do
        $asking "$2" $((CONNECTIONS_PER_NODE * nodes)) $(((lasts + TURNS - 1) / TURNS)) &
    done | awk -v clients=${#clusters[@]} '{ requests += $1; wrong += $5 } END { print requests, wrong; exit NR != clients }'
}
# The number of different sets of nodes that hold a shard.
replica_sets() {
    local cluster
    for cluster in "${clusters[@]}"; do curl -s "http://$(at 0 0)/shards" && echo; done | python3 -c '
import json, sys
clusters = [json.loads(line)["shards"] for line in sys.stdin if line.strip()]
print(sum(len({frozenset(replica["store-id"] for replica in shard["replicas"]) for shard in shards}) for shards in clusters))'
}

for size in "${sizes[@]}"; do
    choose "$size"
    for cluster in "${clusters[@]}"; do
        start "$binary"
        shards=$((SHARDS_PER_NODE * nodes))
        for ((n = 1; n < shards; n++)); do
            "$program" ctl --node "$(at 0 0)" split "$(printf 'bench-%09d' $((keys * n / shards)))" >/dev/null || fail "a split"
        done
        ask load 256 3600 >/dev/null
    done
done
# Only after the load: Prophet balances by size too, and its moves would count as the cost of requests.
for cluster in "${!pids_of[@]}"; do
    within 600 "the shards are balanced" "$program" ctl --node "$(at 0 0)" settled --calm 5 --wait 0
done
taskset --pid --cpu-list "$other_cores" $$ >/dev/null

for client in plain Rust; do
    for test in set get; do
        # The speed of a shared machine drifts by a third within a minute.
        for _ in $(seq $TURNS); do
            for size in "${sizes[@]}"; do
                choose "$size"
                await_calm
                before=$(cpu)
                found=$(ask_all $client $test)
                echo "$client $test $size $found $before $(cpu) $(replica_sets)"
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
        requests[row] += $4
        wrong[row] += $5
        nodes = (NF - 6) / 2
        all = busiest = 0
        for (node = 0; node < nodes; node++) {
            used[row, node] += ($(6 + nodes + node) - $(6 + node)) / 100
            all += used[row, node]
            if (used[row, node] > busiest) busiest = used[row, node]
        }
        if (++taken[row] < turns) next
        rate = requests[row] / busiest
        if (!(($1, $2) in base)) base[$1, $2] = rate
        printf "| %s | %s | %s | %d | %d | %.0f | %.0f | %.2f |\n", $1, $2, $3, $NF, wrong[row], all * 1e6 / requests[row], rate, rate / base[$1, $2]
    }' | tee -a "${FIGURES:-/dev/null}"
