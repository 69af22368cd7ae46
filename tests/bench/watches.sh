#!/usr/bin/env bash
# Watches, on three nodes of MatrixKV beside three of etcd: the time from a write to its event, with one watcher and with many, and the
# memory of a node with idle watchers. It fails if a watcher misses an event, or if that node exceeds its `memory-max`. Needs the
# release binary, curl, and the package libnghttp2-dev.
#   LASTS=N      seconds of each measurement (default 8)
#   WATCHERS=N   the many watchers (default 1000)
#   IDLE=N       the idle watchers (default 10000)
# shellcheck disable=SC2034,SC2154 # stores.sh shares these variables
set -euo pipefail
cd "$(dirname "$0")/../.."
lasts=${LASTS:-8} many=${WATCHERS:-1000} idle=${IDLE:-10000}
# shellcheck source=/dev/null
. tests/bench/stores.sh
node_limits="limits.memory-max = \"${MEMORY_MAX_MB}MB\"" node_schedule="split-load = 0"
port() { http_port "${nodes[$1]}"; }

ulimit -n "$(ulimit -Hn)"
[ "$(ulimit -n)" -gt $((idle + 1000)) ] || fail "$idle watchers need more open files than $(ulimit -n)"
use_etcd
cc -O2 -o "$work/watchers" tests/bench/watchers.c -lnghttp2 || fail "apt-get install libnghttp2-dev"
for store in matrixkv etcd-grpc; do
    new_cluster $store
    start_store
done

# measure NAME COUNT NODE...: a row, with COUNT watchers at these nodes of each store. The writer asks the leader, the first node.
measure() {
    local row="| $1" count=$2 node ports found p50 p99
    shift 2
    for store in matrixkv etcd-grpc; do
        use_cluster $store
        ports=()
        for node in "$@"; do ports+=("$(port "$node")"); done
        found=$("$work/watchers" "$store" time "$count" "$lasts" "$(port 0)" "${ports[@]}") || fail "the watchers of $store"
        read -r _ p50 p99 <<<"$found"
        row+=" | $p50 | $p99"
    done
    echo "$row |" >>"$work/rows"
}
measure "1 at the leader" 1 0
measure "1 at a follower" 1 1
measure "$many, spread over all nodes" "$many" 0 1 2

use_cluster matrixkv
before=$(megabytes "${nodes[1]}" VmRSS)
"$work/watchers" matrixkv idle "$idle" $((2 * lasts + 1)) "$(port 0)" "$(port 1)" >"$work/idle" &
load=$!
within 60 "$idle watchers are there" grep "all watch" "$work/idle"
cpu_before=$(each cpu_of | sum)
sleep $((2 * lasts))
used=$((($(each cpu_of | sum) - cpu_before) / (2 * lasts)))
wait "$load" || fail "the idle watchers"
load=
most=$(megabytes "${nodes[1]}" VmHWM)
cat <<END
| watchers | MatrixKV, p50 ms | MatrixKV, p99 ms | etcd, p50 ms | etcd, p99 ms |
|---|---:|---:|---:|---:|
$(cat "$work/rows")

With $idle idle watchers a node has at most $most MB of its \`memory-max\` of $MEMORY_MAX_MB MB, and $before MB before them.
The three nodes then use $used % of one core.
END
[ "$most" -le "$MEMORY_MAX_MB" ] || fail "the node exceeds its memory-max"
