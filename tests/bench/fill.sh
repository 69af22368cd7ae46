#!/usr/bin/env bash
# How soon a new node has its replicas, and a node that was away has caught up, and what clients notice of it. The clients
# read and write at a fixed rate through nodes that stay. Needs the release binary and the package `unicode-data`.
#   KEYS=N   keys with values of 1,000 bytes (default 500000)
#   RATE=N   requests a second (default 2000)
set -euo pipefail
cd "$(dirname "$0")/../.."
# shellcheck source=/dev/null
. tests/support/nodes.sh
: "${work:?}" "${without3:?}"
export node_limits=$'[limits]\nmemory-max = "512MB"'
keys=${KEYS:-500000} staying=$(http 0),$(http 1)
millis() { echo $(($(date +%s%N) / 1000000)); }
clients() { ctl "$staying" bench --clients 32 --keys "$keys" --value-bytes 1000 --rate "${RATE:-2000}" --reads 50 --seconds "$1"; }
latencies() { sed -n "s/^all \(reads\|writes\) *[0-9]*:/$1, \1:/p" | figures; }
# beside_clients WHAT STORES NODE: starts that node, and measures until the cluster is settled on so many stores.
beside_clients() {
    clients 20 >"$work/clients.out" &
    local began bench=$!
    began=$(millis)
    start "$3"
    ctl "$staying" settled --stores "$2" --calm 0 --wait 300 >"$work/settled.out" 2>&1 || fail "$1: not settled"
    echo "$1: done after $(($(millis) - began)) ms, with $(du -sm --exclude=ballast "$work/node$3" | cut -f 1) MB" | figures
    wait "$bench" || fail "$1: the clients"
    latencies "$1" <"$work/clients.out"
}

awk -v keys="$keys" 'BEGIN { for (key = 0; key < keys; key++) printf "bench%09d\t%01000d\n", key, key }' >"$work/pairs"
for node in 0 1 2; do start $node; done
within 60 "every shard has three voters" has_three_voters
ctl "$without3" load --in-flight 256 "$work/pairs" >"$work/load.out" 2>&1 || fail "the load"
ctl "$without3" settled --calm 2 --wait 300 >"$work/settled.out" 2>&1 || fail "not settled after the load"
clients 5 | latencies "calm"

kill_hard 2
ctl "$staying" bench --clients 256 --keys "$keys" --value-bytes 1000 --seconds 8 >"$work/away.out" || fail "the writes"
beside_clients "a node has missed 8 s of full load" 3 2
beside_clients "a new node" 4 3
