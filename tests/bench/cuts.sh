#!/usr/bin/env bash
# How long writes take on four nodes with a thousand shards: first without cuts, then while one cut follows the other. A store may
# pause its writes for 50 ms. Needs the release binary, curl, wrk and the package `unicode-data`.
#   SHARDS=N RATE=N LASTS=N   shards, writes a second at most, and seconds of each measurement (default 1000, 1000 and 30)
#   WRITE=1                   puts the medians of ROUNDS runs (default 3) into docs/reference/benchmarks.md
set -euo pipefail
cd "$(dirname "$0")/../.."
if [ -n "${WRITE:-}" ]; then
    command="WRITE=1 just cuts"
    for name in ROUNDS LASTS RATE SHARDS; do [ -z "${!name:-}" ] || command="$name=${!name} $command"; done
    WRITE='' exec bash tests/bench/record.sh cuts "$command"
fi
. tests/support/nodes.sh
shards=${SHARDS:-1000} rate=${RATE:-1000} lasts=${LASTS:-30}
# Each shard has ten keys.
keys=$((10 * shards))

count() { curl -s -m 8 "http://$(http 0)/shards" | grep -o '"shard-id":' | wc -l; }
# `ctl bench` lists all shards twenty times a second, and that would delay the writes more than a cut does.
cat >"$work/writes.lua" <<LUA
local threads = 0
function setup(thread)
    thread.addr = wrk.lookup("127.0.0.1", $base + 10 * threads)[1]
    threads = threads + 1
    thread:set("number", threads)
end
function init() math.randomseed(number) end
function delay() return math.random(0, 2 * 1000 * 16 / $rate) end
function request()
    return wrk.format("POST", "/set", nil, string.format('{"key":"bench%09d","value":"%s"}', math.random($keys) - 1, ("v"):rep(1000)))
end
function done(summary, latency)
    local function ms(share) return latency:percentile(share) / 1000 end
    local errors = summary.errors
    print(string.format("RESULT %d, %d failed: half within %.1f ms, 99 %% within %.1f ms, 99.9 %% within %.1f ms, the longest %.1f ms",
        summary.requests, errors.status + errors.timeout + errors.read, ms(50), ms(99), ms(99.9), latency.max / 1000))
end
LUA
writes() { wrk -t4 -c16 -d"$lasts" --timeout 10 -s "$work/writes.lua" "http://$(http 0)" | sed -n "s/^RESULT/$1/p" | grep .; }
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

node_limits="[prophet.replication]
initial-split-keys = [$(seq -s , -f '"bench%09.0f"' 10 10 $((keys - 1)))]"
start_all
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
