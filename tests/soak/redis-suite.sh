#!/usr/bin/env bash
# Redis's own tests of strings, numbers, lifetimes, keys, SCAN and MULTI run against three nodes with several shards. A test may fail only
# at a command that docs/reference/redis-commands.md does not claim. Needs the release binary, and the package tcl.
#   REDIS_SOURCE=FILE   the archive of Redis 7.0's source; otherwise apt fetches Debian's
set -euo pipefail
cd "$(dirname "$0")/../.."
. tests/support/nodes.sh

# The machine's own lists of sources stay as they are.
fetch_source() (
    mkdir -p "$work/apt/lists/partial" && cd "$work/apt"
    # shellcheck disable=SC2016 # apt fills in the fields.
    apt-get indextargets --format 'deb-src $(REPO_URI) $(RELEASE) main' 'Origin: Debian' | sort -u >sources.list
    options=(-o "Dir::Etc::SourceList=$PWD/sources.list" -o Dir::Etc::SourceParts=- -o "Dir::State::Lists=$PWD/lists" -o "Dir::Cache=$PWD")
    apt-get "${options[@]}" update && apt-get "${options[@]}" source --download-only redis
)
[ -n "${REDIS_SOURCE:-}" ] || fetch_source >"$work/apt.out" 2>&1 || fail "apt has no source of Redis; name one in REDIS_SOURCE"
archives=("$work"/apt/redis_7.0.*.orig.tar.gz)
archive=${REDIS_SOURCE:-${archives[0]}}
[ -r "$archive" ] || fail "there is no source of Redis 7.0; name one in REDIS_SOURCE"
mkdir "$work/redis"
tar xzf "$archive" -C "$work/redis" --strip-components 1
# The harness removes all functions before it begins. And a test that fails after MULTI would spoil the next one.
sed -i '/^ *r function flush$/d' "$work/redis/tests/support/server.tcl"
sed -i 's/^ *set test_start_time .*/catch {r discard}; &/' "$work/redis/tests/support/test.tcl"

nodes=(0 1 2)
node_limits='[prophet.replication]
initial-split-keys = ["b", "foo2", "mykey2", "y"]'
start_all

units=()
for unit in type/string type/incr expire keyspace scan multi; do units+=(--single "unit/$unit"); done
# The tags are those of tests that need DEBUG, a replica, or CONFIG SET.
(cd "$work/redis" && TERM=dumb tclsh tests/test_helper.tcl --host 127.0.0.1 --port $((base + 6)) --baseport $((base + 64)) --clients 1 \
    --singledb --durable --ignore-encoding --ignore-digest --tags "-needs:debug -needs:repl -needs:config-maxmemory" "${units[@]}") \
    >"$work/suite.out" 2>&1 || true
grep -q '^\[6/6 done\]' "$work/suite.out" || fail "the tests did not run to their end"

# The line after a failure has its error, of which the harness may cut the start.
sed '/^\[6\/6 done\]/q' "$work/suite.out" | awk '/^\[err\]/ { name = $0; getline; print name ": " $0 }' >"$work/failures"
unclaimed='setbit|getbit|lcs|randomkey|save|shutdown|sadd|zadd|[lr]push|hm?set|xadd|xgroup'
if grep -viE "n command '($unclaimed)'|n subcommand 'set'. Try CONFIG" "$work/failures"; then fail "tests of claimed commands"; fi
passed=$(grep -c '^\[ok\]' "$work/suite.out")
[ "$passed" -ge 189 ] || fail "only $passed tests have passed"
say "$passed tests of Redis pass, and $(wc -l <"$work/failures") need other commands"
stop_all
