#!/usr/bin/env bash
# Random requests get the same answers and events from three nodes as from a real etcd, while the nodes are killed in turn.
#   REQUESTS=N SEED=N   default: 20000, and a new seed
#   KILLS=N             the most kills (default 200). With 0, a request whose outcome is unknown fails the test
set -euo pipefail
cd "$(dirname "$0")/../../.."
. tests/soak/etcd/common.sh
kills=${KILLS:-200}
# Small shards, so that the rows and the log of the keyspace lie in several.
node_arguments=(--shard-capacity=1000000)

install_python "${AETCD[@]}"
start_real_etcd
start_all
options=(--requests "${REQUESTS:-20000}" --seed "${SEED:-$RANDOM}")
[ "$kills" -eq 0 ] || options+=(--faults)
python -B -u tests/soak/etcd/compare.py "${options[@]}" "$real" "$endpoints" &
load=$!
for ((killed = 0; killed < kills; killed++)); do
    sleep 3
    kill -0 "$load" 2>/dev/null || break
    while_killed $((killed % 3)) sleep 2
done
wait "$load" || fail "the comparison with etcd"
load=
stop_all
