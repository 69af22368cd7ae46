#!/usr/bin/env bash
# More data than memory: 2,000,000 keys with values of 1,000 bytes, on four nodes with `limits.memory-max` of 512 MB. All keys are
# loaded; then random ones are written and read, first as fast as it goes and then at half that rate. Exit status 0 if no request
# takes 250 ms longer than the longest sync of a process that only syncs 4 KB, memory does not grow, and a killed node serves again
# within 2 s. Needs the release binary and 20 GB of disk. The page cache of the system is not limited.
#   KEYS=N LASTS=N   keys, and seconds of the paced part (default 2000000 and 180)
set -euo pipefail
cd "$(dirname "$0")/../.."
. tests/support/nodes.sh
keys=${KEYS:-2000000} lasts=${LASTS:-180}
node_limits=$'[limits]\nmemory-max = "512MB"'

memory() { for n in "${nodes[@]}"; do megabytes "$n" VmRSS; done | sort -n | tail -n 1; }
disk() { du -sm "$work"/node? | awk '{ sum += $1 } END { print sum }'; }
without_splits() { grep -v '^around\|^otherwise'; }
# The longest sync of 4 KB in ms, until it is stopped.
sync_alone() {
    local before took longest=0
    while [ ! -e "$work/enough" ]; do
        before=$(date +%s%N)
        dd if=/dev/zero of="$work/synced" bs=4096 count=1 conv=notrunc oflag=dsync status=none
        took=$((($(date +%s%N) - before) / 1000000))
        [ $took -le $longest ] || { longest=$took && echo $longest >"$work/longest-sync"; }
        sleep 0.01
    done
}

awk -v keys="$keys" 'BEGIN {
    for (value = "0123456789"; length(value) < 1000;) value = value value
    for (key = 0; key < keys; key++) printf "bench%09d\t%s\n", key, substr(value, 1, 1000)
}' >"$work/pairs"
start_all
ctl "$all" load --in-flight 64 "$work/pairs" || fail "the load"
echo "all keys are in; memory of the largest node $(memory) MB, all folders $(disk) MB"
ctl "$all" bench --clients 64 --keys "$keys" --reads 50 --seconds 60 | without_splits | tee "$work/bench" || fail "the bench"
rate=$(sed -n 's/.*: \([0-9]*\) requests a second.*/\1/p' "$work/bench")

sync_alone &
load=$!
before=$(memory)
ctl "$all" bench --clients 64 --keys "$keys" --rate $((rate / 2)) --reads 50 --seconds "$lasts" | without_splits |
    tee "$work/bench" || fail "the bench"
touch "$work/enough"
wait "$load"
load=
after=$(memory) longest_sync=$(cat "$work/longest-sync")
echo "memory of the largest node $after MB, all folders $(disk) MB; the longest sync of the process beside them took $longest_sync ms"
longest=$(sed -n 's/^all .*the longest \([0-9]*\).*/\1/p' "$work/bench" | sort -n | tail -n 1)

kill_hard 2
killed=$(date +%s%N)
start 2
within 30 "node2 is ready after kill -9" is_ready 2
restart=$((($(date +%s%N) - killed) / 1000000))
echo "node2 is ready $restart ms after kill -9"
[ "$longest" -le $((longest_sync + 250)) ] || fail "a request took $longest ms"
[ "$after" -le $((before + 64)) ] || fail "memory grew from $before MB to $after MB"
[ $restart -le 2000 ] || fail "a start took $restart ms"
