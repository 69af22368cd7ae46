#!/usr/bin/env bash
# Caches, locks and a rate limiter for Python work with their defaults on three nodes with several shards, while two of the nodes are killed
# with -9, one after the other. Then a client of Sentinel leaves a paused and a dead node. Needs the release binary, and the package
# python3-venv.
set -euo pipefail
cd "$(dirname "$0")/../.."
. tests/support/nodes.sh
nodes=(0 1 2)
node_limits='[prophet.replication]
initial-split-keys = [":1:m", "c", "m", "s"]'
start_all

python3 -m venv "$work/venv"
"$work/venv/bin/pip" -q install redis==5.2.1 "django==5.2.*" django-redis==7.0.0 dogpile.cache==1.5.0 aiocache==0.12.3 \
    cashews==7.6.0 limits==5.8.0

"$work/venv/bin/python" tests/soak/clients/libraries.py "$(redis_port 2)" "$work/stop" >"$work/libraries.out" 2>&1 &
load=$!
has_begun() { grep "all libraries work" "$work/libraries.out" || ! kill -0 "$load"; }
within 60 "the libraries have begun" has_begun
for node in 0 1; do
    sleep 3
    kill_hard $node
    sleep 4
    start $node
    within 60 "node$node is ready" is_ready $node
done
sleep 3
touch "$work/stop"
wait $load || fail "the libraries"
load=
grep rounds "$work/libraries.out"

"$work/venv/bin/python" tests/soak/clients/sentinel.py "$(redis_port 0)" "${pids[0]}" "$(redis_port 1)" "${pids[1]}" "$(redis_port 2)" ||
    fail "the client of Sentinel"
wait "${pids[1]}" 2>/dev/null || true
start 1
within 60 "node1 is ready" is_ready 1
stop_all
