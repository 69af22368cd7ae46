#!/usr/bin/env bash
# Clients that others have written speak the Redis protocol with four nodes whose shards split at 1,024 bytes. Random commands get the
# replies of a Redis server, redis-py's own tests pass, and no client gets a wrong answer while nodes are killed with -9. Needs the release
# binary, curl, and the packages redis-server, redis-tools and python3-venv.
set -euo pipefail
cd "$(dirname "$0")/../.."
. tests/support/nodes.sh
node_arguments=(--shard-capacity=1024)
start_all

redis-server --port $((base + 8)) --bind 127.0.0.1 --save "" --dir "$work" >"$work/redis.out" 2>&1 </dev/null &
pids[8]=$!
within 20 "the Redis server answers" redis-cli -p $((base + 8)) ping
for seed in 1 2 3; do
    tests/soak/redis-compare.py "127.0.0.1:$(redis_port $seed)" "127.0.0.1:$((base + 8))" "${COMMANDS:-5000}" $seed || fail "other replies than Redis"
done

version=5.2.1
python3 -m venv "$work/venv"
"$work/venv/bin/pip" -q install "redis==$version" pytest pytest-timeout pytest-asyncio
"$work/venv/bin/pip" -q download --no-deps --no-binary :all: -d "$work" "redis==$version"
tar xzf "$work/redis-$version.tar.gz" -C "$work"
# The tests of these commands ...
words=(append decr delete delitem unlink exists expire getdel getex getitem getrange getset get_and_set incr test_keys mget mset psetex ttl
    test_set strlen substr test_type test_scan ping echo test_time test_info client_id client_getname client_setname client_setinfo
    client_no_evict client_no_touch dbsize flush response_callbacks case_insensitive binary large_resp floating hello persist touch quit reset
    test_rename test_copy)
# ... but for those that need hashes, lists or sorted sets,
left_out=(test_type test_scan_type test_zadd test_zincrby test_hexists test_hincrby test_hmget test_hmset test_hstrlen test_binary_lists
    test_floating_point_encoding
    # a list of all connections, statistics of commands, DUMP,
    test_client_list test_config_resetstat test_latency_reset test_dump_and_restore
    # or another database.
    test_copy_to_another_database)
expression=$(printf ' or %s' "${words[@]}")
without=$(printf ' and not %s' "${left_out[@]}")
(cd "$work/redis-$version" && "$work/venv/bin/python" -m pytest -q --timeout 20 -p no:cacheprovider -W ignore \
    --redis-url "redis://127.0.0.1:$(redis_port 2)/0" tests/test_commands.py \
    -k "(TestRedisCommands or TestBinarySave) and (${expression# or })$without") >"$work/pytest.out" 2>&1 || fail "tests of redis-py"
tail -n 1 "$work/pytest.out"
[ "$(tail -n 1 "$work/pytest.out" | cut -d ' ' -f 1)" -ge 97 ] || fail "fewer tests of redis-py ran than before"

sed -n '/^```python$/,/^```$/p' docs/redis.md | sed -e '/^```/d' -e "s/6379/$(redis_port 0)/" >"$work/example.py"
"$work/venv/bin/python" "$work/example.py" || fail "the example of docs/redis.md"

"$work/venv/bin/python" tests/soak/redis-kill.py 12 "$(redis_port 0)" "$(redis_port 1)" "$(redis_port 2)" "$(redis_port 3)" >"$work/kill.out" 2>&1 &
load=$!
for node in 3 1; do
    sleep 3
    kill_hard $node
    sleep 1
    start $node
done
wait $load || fail "a wrong answer after kill -9"
load=
tail -n 1 "$work/kill.out"
redis-cli -p "$(redis_port 0)" set after kill >/dev/null
[ "$(redis-cli -p "$(redis_port 2)" get after)" = kill ] || fail "a value that was written is not read"

kill "${pids[8]}" && wait "${pids[8]}" && unset "pids[8]"
stop_all
echo "clients of Redis are served"
