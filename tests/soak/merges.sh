#!/usr/bin/env bash
# Thousands of shards become few again, on four real nodes. Each key of a prefix gets a shard of its own, by splits by size, and one
# request deletes them all. Within five minutes of `merge-after` fewer than 10 shards must be left, while clients write before and
# behind the prefix without an error. Then no node may have a row of the prefix. Needs the release binary, curl and jq.
#   SHARDS=N        the shards of the prefix (default 3000)
#   MERGE_AFTER=N   `merge-after`, in seconds (default 20)
set -euo pipefail
cd "$(dirname "$0")/../.."
. tests/support/nodes.sh
wanted=${SHARDS:-3000} merge_after=${MERGE_AFTER:-20}
node_arguments=(--shard-capacity=1024)
node_schedule="merge-after = \"${merge_after}s\""
shards() { curl -sf -m 8 "http://$(http 0)/shards" | jq -e '.shards | length'; }
has_all_shards() { [ "$(shards)" -ge "$wanted" ]; }
millis() { echo $(($(date +%s%N) / 1000000)); }
start_all

# No two of these rows fit into one shard.
awk -v count="$wanted" 'BEGIN { for (n = 0; n < count; n++) printf "bulk/%06d\t%0600d\n", n, n }' >"$work/pairs"
ctl "$all" load "$work/pairs" || fail "the load"
within 600 "there are $wanted shards" has_all_shards
ctl "$all" settled --even 1000 --calm 2 --wait 600 || fail "not settled after the load"

# write NODE: writes keys of the first and the last shard, 50 a second, until the file `stop` is there. No write is repeated.
write() {
    until [ -e "$work/stop" ]; do
        curl -sS --fail-with-body --fail-early --rate 50/s -X PUT -d value -w '\n' "http://$(http "$1")/kv/{a,z}[0-9]" || return 1
    done >"$work/writer$1.out" 2>&1
}
writers=()
for node in 1 3; do
    write "$node" &
    writers+=($!)
done
load=${writers[*]}

before=$(shards) began=$(millis)
curl -sS --fail-with-body "http://$(http 2)/delete-range" -d '{"prefix":"bulk/"}' >"$work/delete.out" || fail "the deletion"
deleted=$(millis)
echo "deleting the keys of $before shards takes $((deleted - began)) ms"
[ -z "$(ctl "$all" scan --prefix bulk/)" ] || fail "keys are left"

deadline=$((deleted + (merge_after + 300) * 1000)) reported=$SECONDS
until left=$(shards) && [ "$left" -lt 10 ]; do
    [ "$(millis)" -lt "$deadline" ] || fail "${left:-some} shards are left five minutes after merge-after"
    kill -0 "${writers[@]}" || fail "a write has failed"
    [ $((SECONDS - reported)) -lt 20 ] || { say "$left shards" && reported=$SECONDS; }
    sleep 1
done
took=$((($(millis) - deleted) / 1000))
touch "$work/stop"
for writer in "${writers[@]}"; do wait "$writer" || fail "a write has failed"; done
load=
echo "$left shards are left $took s later, with a merge-after of $merge_after s;" \
    "$(cat "$work"/writer?.out | grep -c '"error":""') writes beside them had no error"

ctl "$all" settled --even 1000 --calm 5 --wait 120 || fail "not settled after the merges"
stop_all
for node in "${nodes[@]}"; do
    "$binary" inspect "$work/node$node" >"$work/inspect.out" || fail "the data of node$node do not add up"
    "$binary" inspect "$work/node$node" --rows >"$work/rows" || fail "the rows of node$node"
    if grep -q '^bulk/' "$work/rows"; then fail "node$node has a deleted key"; fi
done
say "ok"
