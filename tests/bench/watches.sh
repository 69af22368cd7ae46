#!/usr/bin/env bash
# Watches, on three nodes of MatrixKV beside three of etcd: the time from a write to its event, with one watcher and with many, and the
# memory of a node with idle watchers. It fails if a watcher misses an event, or if that node exceeds its `memory-max`. Needs the
# release binary, curl, and the package libnghttp2-dev.
#   LASTS=N      seconds of each measurement (default 8)
#   WATCHERS=N   the many watchers (default 1000)
#   IDLE=N       the idle watchers (default 10000)
#   WRITE=1      runs it ROUNDS times (default 3), and puts the medians into docs/reference/benchmarks.md
set -euo pipefail
cd "$(dirname "$0")/../.."
if [ -n "${WRITE:-}" ]; then WRITE='' exec bash tests/bench/record.sh watches "WRITE=1 just watches" etcd; fi
binary=${MATRIXKV:-target/release/matrixkv}
lasts=${LASTS:-8} many=${WATCHERS:-1000} idle=${IDLE:-10000}
case=watches
. tests/bench/stores.sh
row() { printf '| %-9s | %-20s | %6s | %7s | %7s |\n' "$@" | tee -a "${FIGURES:-/dev/null}"; }
# Makes the variables name the cluster of this store. Both ways to ask etcd share one.
choose() { store=$1 cluster=${1%-grpc}; }
port() { at "$1" 0 | cut -d : -f 2; }

ulimit -n "$(ulimit -Hn)"
[ "$(ulimit -n)" -gt $((idle + 1000)) ] || fail "$idle watchers need more open files than $(ulimit -n)"
use_etcd
cc -O2 -o "$work/watchers" tests/bench/watchers.c -lnghttp2 || fail "apt-get install libnghttp2-dev"
for one in matrixkv etcd; do
    choose "$one"
    start "$binary"
done

# measure NAME COUNT NODE...: a row for each store, with COUNT watchers at these nodes. The writer asks the leader, node0.
measure() {
    local name=$1 count=$2 one node ports found
    shift 2
    for one in matrixkv etcd-grpc; do
        choose "$one"
        ports=()
        for node in "$@"; do ports+=("$(port "$node")"); done
        found=$("$work/watchers" "$store" time "$count" "$lasts" "$(port 0)" "${ports[@]}") || fail "the watchers of $store"
        read -ra found <<<"$found"
        row "$store" "$name" "${found[@]}"
    done
}
row store watchers writes "p50 ms" "p99 ms"
row --- --- ---: ---: ---:
measure "1 at the leader" 1 0
measure "1 at a follower" 1 1
measure "$many at all nodes" "$many" 0 1 2

choose matrixkv
read -r _ pid _ <<<"${pids_of[$cluster]}"
megabytes() { awk -v field="$1:" '$1 == field { printf "%.0f", $2 / 1024 }' "/proc/$pid/status"; }
# The CPU time of all three nodes, in hundredths of a second.
cpu() { for one in ${pids_of[$cluster]}; do cat "/proc/$one/stat"; done | awk '{ sum += $14 + $15 } END { print sum }'; }
before=$(megabytes VmRSS)
"$work/watchers" matrixkv idle "$idle" $((2 * lasts + 1)) "$(port 0)" "$(port 1)" >"$work/idle" &
watchers=$!
pids_of[watchers]=$watchers
within 60 "$idle watchers are there" grep "all watch" "$work/idle"
cpu_before=$(cpu)
sleep $((2 * lasts))
used=$((($(cpu) - cpu_before) / (2 * lasts)))
wait "$watchers" || fail "the idle watchers"
unset "pids_of[watchers]"
most=$(megabytes VmHWM)
{
    echo
    echo "With $idle idle watchers a node has at most $most MB of its \`memory-max\` of $MEMORY_MAX_MB MB, and $before MB before them."
    echo "The three nodes then use $used % of one core."
} | tee -a "${FIGURES:-/dev/null}"
[ "$most" -le "$MEMORY_MAX_MB" ] || fail "the node exceeds its memory-max"
