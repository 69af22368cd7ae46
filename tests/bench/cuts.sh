#!/usr/bin/env bash
# How long writes take on four nodes with a thousand shards: first without cuts, then while one cut follows the other. A store may
# pause its writes for 50 ms. Needs the release binary, curl and the package `unicode-data`.
#   SHARDS=N RATE=N LASTS=N   shards, writes a second, and seconds of each measurement (default 1000, 1000 and 30)
#   WRITE=1                   puts the medians of ROUNDS runs (default 3) into docs/benchmarks.md
set -euo pipefail
cd "$(dirname "$0")/../.."
if [ -n "${WRITE:-}" ]; then
    command="WRITE=1 just cuts"
    for name in ROUNDS LASTS RATE SHARDS; do [ -z "${!name:-}" ] || command="$name=${!name} $command"; done
    WRITE='' exec bash tests/bench/record.sh cuts "$command"
fi
. tests/support/nodes.sh
shards=${SHARDS:-1000} rate=${RATE:-1000} lasts=${LASTS:-30}
# Each shard has ten of the keys that `ctl bench` writes.
keys=$((10 * shards))

count() { curl -s -m 8 "http://$(http 0)/shards" | grep -o '"shard-id":' | wc -l; }
writes() { ctl "$all" bench --clients 64 --keys "$keys" --rate "$rate" --seconds "$lasts" | sed -n "s/^all writes */$1 /p" | grep .; }
# Begins and ends cuts through each node in turn, until there is the file `stop`. Prints the status and the seconds of each request.
cut_all_the_time() {
    local turn=0 node
    until [ -e "$work/stop" ]; do
        node=$(http $((turn++ % 4)))
        curl -s -o "$work/cut" -w '%{http_code} %{time_total}\n' -X POST "http://$node/cuts"
        curl -s -o /dev/null -X DELETE "http://$node/cuts?cut=$(sed -n 's/.*"cut":"\([^"]*\)".*/\1/p' "$work/cut")"
        # A store rests for nine times its pause, and would refuse an earlier cut.
        sleep 0.5
    done
}

start_all
# Halves first, so that Prophet can spread the shards while the others are made.
for ((step = 1 << 20; step > 0; step /= 2)); do
    for ((shard = step; shard < shards; shard += 2 * step)); do
        within 60 "a shard is split" ctl "$all" split "$(printf 'bench%09d' $((10 * shard)))"
    done
done
ctl "$all" settled --calm 5 --wait 600 >"$work/settled.out" 2>&1 || fail "the cluster does not settle"
say "$(count) shards"
# The first writes wake the shards.
writes "warming up" >/dev/null || fail "the writes"

writes "writes without cuts " >"$work/notes" || fail "the writes"
cut_all_the_time >"$work/cuts" &
load=$!
writes "writes during cuts  " >>"$work/notes" || fail "the writes"
touch "$work/stop"
wait "$load" || fail "a cut got no answer"
load=
grep -q '^200 ' "$work/cuts" || fail "no cut has begun: $(cat "$work/cut")"
sort -k 2 -n "$work/cuts" | awk -v shards="$(count)" '$1 == 200 { ms[++done] = 1000 * $2 } END {
    printf "cuts of %d shards: %d begun, %d refused; half within %.1f ms, the longest %.1f ms\n", shards, done, NR - done, ms[int((done + 1) / 2)], ms[done]
}' >>"$work/notes"
figures <"$work/notes"
