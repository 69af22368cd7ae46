#!/usr/bin/env bash
# What three, six and nine nodes would serve if each had a core, which is the number of requests for one
# CPU second of the busiest node. There are 20 shards and 64 connections for each node. Needs the release binary.
#   LASTS=N       seconds of each measurement (default 20), in four turns with those of the other clusters
#   NODES=...     the sizes of the clusters (default "3 6 9 3x3"); the first one is the base of the ratios. `3x3` is three
#                 separate clusters of three nodes under load at once: the most that nine nodes can reach on this machine
# shellcheck disable=SC2034,SC2154 # stores.sh shares these variables
set -euo pipefail
cd "$(dirname "$0")/../.."
lasts=${LASTS:-20}
read -ra sizes <<<"${NODES:-3 6 9 3x3}"
# shellcheck source=/dev/null
. tests/bench/stores.sh
store=matrixkv keys=20000
SHARDS_PER_NODE=20 CONNECTIONS_PER_NODE=64 TURNS=4

build_rust_client
build_client matrixkv http

# All nodes share the first core, and the clients have the others. Nodes on a less crowded core would spend its spare time on
# smaller batches, and pass for the busiest ones.
read -r first_core other_cores < <(python3 -c '
import os
first, *others = sorted(os.sched_getaffinity(0))
print(first, ",".join(map(str, others or [first])))')
# A node with a core of its own has one worker thread, and is not preempted whenever it sends a
# message to another node. Without this, a larger cluster pays for more switches between its processes.
node_prefix=(chrt --batch 0 taskset --cpu-list "$first_core")
# Makes `node_count` and `clusters` those of this size.
choose() {
    local count=1
    [[ $1 != *x* ]] || count=${1%x*}
    node_count=${1#*x}
    mapfile -t clusters < <(seq -f "nodes$1.%g" "$count")
}
# The CPU time of each node so far, in hundredths of a second.
cpu() {
    local name
    for name in "${clusters[@]}"; do
        use_cluster "$name"
        each cpu_of
    done | paste -sd ' '
}
# ask_all OP: prints the number of requests to all clusters, and how many went wrong.
ask_all() {
    local name
    for name in "${clusters[@]}"; do
        use_cluster "$name"
        ask "$1" $((CONNECTIONS_PER_NODE * node_count)) $(((lasts + TURNS - 1) / TURNS)) &
    done | awk -v clients=${#clusters[@]} '{ requests += $1; wrong += $5 } END { print requests, wrong; exit NR != clients }'
}

for size in "${sizes[@]}"; do
    choose "$size"
    for name in "${clusters[@]}"; do
        new_cluster "$name" "$node_count"
        start_all
        shards=$((SHARDS_PER_NODE * node_count))
        for ((n = 1; n < shards; n++)); do
            first_ctl split "$(printf 'bench-%09d' $((keys * n / shards)))" >/dev/null || fail "a split"
        done
        load_keys
    done
done
# Only after the load: Prophet balances by size too, and its moves would count as the cost of requests.
for name in "${!nodes_of[@]}"; do
    use_cluster "$name"
    within 600 "the shards are balanced" first_ctl settled --calm 5 --wait 0
done
taskset --pid --cpu-list "$other_cores" $$ >/dev/null

for store in matrixkv matrixkv-rust; do
    for test in set get; do
        # The speed of a shared machine drifts by a third within a minute.
        for _ in $(seq $TURNS); do
            for size in "${sizes[@]}"; do
                choose "$size"
                await_calm
                before=$(cpu)
                found=$(ask_all $test)
                echo "$store $test $size $found $before $(cpu)" >>"$work/turns"
            done
        done
    done
done
awk -v sizes="${sizes[*]}" '
    {
        row = $1 " " $2 " " $3
        requests[row] += $4
        wrong += $5
        nodes = (NF - 5) / 2
        for (node = 0; node < nodes; node++) {
            used[row, node] += ($(6 + nodes + node) - $(6 + node)) / 100
            if (used[row, node] > busiest[row]) busiest[row] = used[row, node]
        }
    }
    function rate(row) { return requests[row] / busiest[row] }
    function figures(load, at) { return sprintf("%.0f | %.2f", rate(load " " size[at]), rate(load " " size[at]) / rate(load " " size[1])) }
    function name(at,    words) { words = size[at] " nodes"; sub(/x/, " separate clusters of ", words); return words }
    function table(title, store,    at) {
        printf "| %s | writes per CPU second | times %s | reads per CPU second | times %s |\n", title, name(1), name(1)
        print "|---|---:|---:|---:|---:|"
        for (at = 1; at in size; at++) printf "| %s | %s | %s |\n", name(at), figures(store " set", at), figures(store " get", at)
        print ""
    }
    END {
        split(sizes, size, " ")
        table("HTTP", "matrixkv")
        table("Rust client", "matrixkv-rust")
        printf "Errors and wrong answers: %d.\n", wrong
    }' "$work/turns"
