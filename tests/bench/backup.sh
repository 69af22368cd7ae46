#!/usr/bin/env bash
# A backup of 1 GB while clients write: how long their writes take before and meanwhile. Then the cluster is deleted, and a new one
# must get every key from the backup. Needs the release binary and 15 GB of disk.
#   KEYS=N RATE=N   keys with values of 1,000 bytes, and writes a second (default 1000000 and 1000)
set -euo pipefail
cd "$(dirname "$0")/../.."
. tests/support/nodes.sh
keys=${KEYS:-1000000} rate=${RATE:-1000}

write_for() { ctl "$all" bench --clients 64 --keys 10000 --rate "$rate" --seconds "$1"; }
told() { sed -n 's/^all writes *//p' "$1"; }

awk -v keys="$keys" 'BEGIN {
    for (value = "0123456789"; length(value) < 1000;) value = value value
    for (key = 0; key < keys; key++) printf "key%09d\t%s\n", key, substr(value, 1 + key % 10, 1000 - key % 10)
}' >"$work/pairs"
start_all
ctl "$all" load --in-flight 64 "$work/pairs" || fail "the load"
say "all keys are in"
write_for 20 >"$work/calm"
say "without a backup   $(told "$work/calm")"

began=$SECONDS
ctl "$(http 3)" backup "$work/backup" >"$work/backup.out" 2>&1 &
load=$!
while kill -0 "$load" 2>/dev/null; do
    write_for 10 >"$work/busy"
    say "during the backup  $(told "$work/busy")"
done
wait "$load" || fail "the backup"
load=
copied=$(tail -n 1 "$work/backup.out")
say "the backup         ${copied%% are in *}, $(du -sm "$work/backup" | cut -f 1) MB in $((SECONDS - began)) s"

for n in 0 1 2 3; do kill_hard $n; done
rm -rf "$work"/node?
start_all
ctl "$all" restore "$work/backup" || fail "the restore"
ctl "$(http 0)" verify "$work/pairs" || fail "keys differ"
say "a new cluster has all of it"
