#!/usr/bin/env bash
# redis-benchmark on four nodes, and on one Redis server that syncs its log for each write: requests a second, with one command at a time
# and with 16 in a pipeline. Needs the release binary and redis-server.
set -euo pipefail
cd "$(dirname "$0")/../.."
. tests/support/nodes.sh
start_all
redis=$((base + 8))
redis-server --port $redis --bind 127.0.0.1 --save "" --appendonly yes --appendfsync always --dir "$work" >"$work/redis.out" 2>&1 </dev/null &
pids[8]=$!
within 20 "the Redis server answers" redis-cli -p $redis ping

# ask NAME PORT CONNECTIONS PIPELINE: rows of the table.
ask() {
    redis-benchmark -p "$2" -c "$3" -P "$4" -n $((${REQUESTS:-50000} * (1 + $4 / 8))) -r 100000 -d 100 -t set,get,incr --csv 2>/dev/null |
        tr -d '"' | awk -F, -v store="$1" -v connections="$3" -v pipeline="$4" \
        'NR > 1 { printf "| %s | %s | %d | %d | %.0f | %.2f | %.2f |\n", store, tolower($1), connections, pipeline, $2, $5, $7 }'
}
{
    echo "| store | command | conns | pipeline | a second | p50 ms | p99 ms |"
    echo "| --- | --- | ---: | ---: | ---: | ---: | ---: |"
    for connections in 1 64 256; do
        ask matrixkv $((base + 16)) $connections 1
        ask redis $redis $connections 1
    done
    ask matrixkv $((base + 16)) 64 16
    ask redis $redis 64 16
} | figures
kill "${pids[8]}" && wait "${pids[8]}" && unset "pids[8]"
stop_all
