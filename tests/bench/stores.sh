# Sourced by bench.sh: how each store is started, and how it is asked. start_STORE starts it on empty folders. ask_STORE OP
# CONNECTIONS SECONDS prints how many requests there were and how many a second, three latencies in ms, and how many went wrong.

base=$((20000 + RANDOM % 200 * 50))
at() { echo "127.0.0.1:$((base + 10 * $1 + $2))"; }

# tools STORE: the programs that a measurement of it needs.
tools() {
    case $1 in
        matrixkv) echo wrk ;;
        matrixkv-split) echo wrk curl ;;
        etcd) echo wrk curl etcd ;;
        etcd-grpc) echo wrk curl etcd h2load ;;
        *) fail "there is no store \"$1\"" ;;
    esac
}

start_matrixkv() {
    local n
    for n in 0 1 2; do
        cat >"$work/node$n.toml" <<TOML
addr-raft = "$(at $n 1)"
addr-client = "$(at $n 2)"
dir-data = "$work/node$n"
[prophet]
name = "node$n"
prophet-node = true
rpc-addr = "$(at $n 3)"
[prophet.embed-etcd]
$([ $n -eq 0 ] || echo "join = \"http://$(at 0 5)\"")
client-urls = "http://$(at $n 4)"
peer-urls = "http://$(at $n 5)"
TOML
        ${slow[@]+"${slow[@]}"} "$1" --addr="$(at $n 0)" --cfg="$work/node$n.toml" "${@:2}" >"$work/node$n.log" 2>&1 </dev/null &
        pids[n]=$!
    done
    within 60 "every shard has three voters" "$1" ctl --node "$(at 0 0)" settled --even 1000 --calm 0 --wait 0
}
# The same keys in about a thousand shards.
start_matrixkv-split() {
    program=$1
    start_matrixkv "$1" --shard-capacity=16384
}
ask_matrixkv-split() {
    ask_by_wrk matrixkv "$@"
    if [ -n "${BENCH_LOAD:-}" ]; then
        within 120 "the shards are split" "$program" ctl --node "$(at 0 0)" settled --even 1000 --calm 5 --wait 0
        echo "$(curl -s "http://$(at 0 0)/shards" | grep -o '"shard-id":' | wc -l) shards" >&2
    fi
}
start_etcd() {
    local n all id
    all="node0=http://$(at 0 1),node1=http://$(at 1 1),node2=http://$(at 2 1)"
    for n in 0 1 2; do
        etcd --name node$n --data-dir "$work/node$n" --initial-cluster "$all" --initial-cluster-state new \
            --listen-peer-urls "http://$(at $n 1)" --initial-advertise-peer-urls "http://$(at $n 1)" \
            --listen-client-urls "http://$(at $n 0)" --advertise-client-urls "http://$(at $n 0)" \
            --logger zap --log-level error --quota-backend-bytes 8000000000 >"$work/node$n.log" 2>&1 </dev/null &
        pids[n]=$!
    done
    within 60 "etcd is healthy" curl -sf "http://$(at 2 0)/health"
    # A single connection goes to node0. The first node of MatrixKV leads its shard, so etcd's shall lead too.
    id=$(curl -s "http://$(at 0 0)/v3/maintenance/status" -d '{}' | sed 's/.*"member_id":"\([0-9]*\)".*/\1/')
    for n in 0 1 2; do
        curl -s "http://$(at $n 0)/v3/maintenance/transfer-leadership" -d "{\"targetID\":\"$id\"}" >/dev/null
    done
}

ask_matrixkv() { ask_by_wrk matrixkv "$@"; }
ask_etcd() { ask_by_wrk etcd "$@"; }
ask_by_wrk() {
    # The threads of wrk share the connections evenly, and each thread has a node of its own.
    local threads=$(($3 < 3 ? $3 : 3))
    rm -f "$work/start"
    BENCH_THREADS=$threads BENCH_START_FILE=$work/start \
        BENCH_STORE=$1 BENCH_OP=$2 BENCH_KEYS=20000 BENCH_NODES=$(at 0 0),$(at 1 0),$(at 2 0) \
        wrk -t"$threads" -c$(($3 / threads * threads)) -d"$4" --timeout 10 -s tests/bench/bench.lua "http://$(at 0 0)" \
        | sed -n 's/^RESULT //p'
}

# The same requests by gRPC, which is HTTP/2 with a prefix of 5 bytes before the message: a PutRequest and a RangeRequest.
start_etcd-grpc() {
    start_etcd
    printf '\0\0\0\x02\x2f\x0a\x0abench-grpc\x12\xa0\x04%0544d' "$RANDOM" >"$work/set"
    printf '\0\0\0\0\x0c\x0a\x0abench-grpc' >"$work/get"
}
ask_etcd-grpc() {
    local n url method=Put nodes=(0 1 2) sizes=() right=0 bytes
    local headers=(-H "content-type: application/grpc" -H "te: trailers")
    [ "$1" = set ] || method=Range
    [ "$2" -ge 3 ] || nodes=(0)
    rm -f "$work"/times?
    for n in "${nodes[@]}"; do
        url=http://$(at "$n" 0)/etcdserverpb.KV/$method
        sizes[n]=$(curl -s --http2-prior-knowledge "${headers[@]}" --data-binary "@$work/$1" "$url" | wc -c)
        [ "${sizes[n]}" -gt 0 ] || fail "etcd answers gRPC with an error"
        h2load -D "$3" -c $(($2 / ${#nodes[@]})) "${headers[@]}" -d "$work/$1" --log-file "$work/times$n" "$url" \
            >"$work/h2load$n" &
    done
    wait
    # h2load takes an error of gRPC for a success. Such an answer has no data, so the right ones are counted by their bytes.
    for n in "${nodes[@]}"; do
        bytes=$(sed -n 's/^traffic: .*(\([0-9]*\)) data$/\1/p' "$work/h2load$n")
        right=$((right + bytes / sizes[n]))
    done
    curl -s "http://$(at 0 0)/v3/kv/range" -d "{\"key\":\"$(printf bench-grpc | base64)\"}" \
        | grep -q "\"value\":\"$(tail -c 544 "$work/set" | base64 -w 0)\"" || fail "etcd lost what gRPC wrote"
    sort -n -k 3 "$work"/times? | awk -v seconds="$3" -v right="$right" '
        { ms[NR] = $3 / 1000 }
        function part(of) { return ms[int(NR * of) + 1] }
        END {
            wrong = NR > right ? NR - right : 0
            printf "%d %d %.3f %.3f %.3f %d\n", NR, NR / seconds, part(.5), part(.99), part(.999), wrong
        }'
}
