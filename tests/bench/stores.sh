# Sourced by bench.sh, bulk.sh, scale.sh, open-loop.sh, watches.sh and etcd-api.sh: how the cluster that they have chosen is started, loaded, asked and stopped.

work=$(mktemp -d) cluster= nodes=3
declare -A pids_of=() port_of=() fastest=()
stop_all() {
    read -ra all <<<"${pids_of[*]}"
    for pid in "${all[@]}"; do kill -9 "$pid" 2>/dev/null || true; done
    wait 2>/dev/null || true
}
trap 'stop_all; rm -rf "$work"' EXIT
trap 'exit 1' INT TERM
fail() { echo "FAILED: $*" >&2; tail -n 5 "$work/$cluster"/*.log >&2 2>/dev/null || true; exit 1; }
say() { :; }
. tests/support/within.sh

MEMORY_MAX_MB=512
# The ports of a node for Redis and for etcd's API are so much above its HTTP port.
REDIS=6 ETCD_API=7
base=$((20000 + RANDOM % 20 * 500))
at() { echo "127.0.0.1:$((port_of[$cluster] + 10 * $1 + $2))"; }

# start BINARY: starts three nodes on empty folders, or $nodes of MatrixKV.
start() {
    reserve_cluster
    if [[ $store == etcd* ]]; then start_etcd; else start_matrixkv "$1"; fi
}
# Gives the cluster its ports and its folder.
reserve_cluster() {
    port_of[$cluster]=$((base + 100 * ${#port_of[@]}))
    mkdir "$work/$cluster"
}
# start_node N COMMAND...
start_node() {
    local prefix=()
    [ "$case" != slow ] || prefix=("$work/slow" 10)
    [ "$case" != scale ] || read -ra prefix <<<"$(as_with_own_core)"
    ${prefix[@]+"${prefix[@]}"} "${@:2}" >"$work/$cluster/node$1.log" 2>&1 </dev/null &
    pids_of[$cluster]+=" $!"
}
start_matrixkv() {
    local n options=()
    program=$1
    [ "$case" != shards ] || options=(--shard-capacity=30000)
    for ((n = 0; n < nodes; n++)); do
        cat >"$work/$cluster/node$n.toml" <<TOML
addr-raft = "$(at $n 1)"
addr-client = "$(at $n 2)"
dir-data = "$work/$cluster/node$n"
[limits]
$([[ $case != *million && $case != watches ]] || echo "memory-max = \"${MEMORY_MAX_MB}MB\"")
[redis]
addr = "$(at $n $REDIS)"
$([ "$case" != etcd-api ] || printf '[etcd]\naddr = "%s"' "$(at $n $ETCD_API)")
[prophet]
name = "node$n"
prophet-node = $([ $n -lt 3 ] && echo true || echo false)
$([ $n -lt 3 ] || echo "external-etcd = [\"http://$(at 0 4)\"]")
rpc-addr = "$(at $n 3)"
[prophet.schedule]
$([[ $case != txn && $case != watches ]] || echo 'split-load = 0')
[prophet.embed-etcd]
$([[ $n != [12] ]] || echo "join = \"http://$(at 0 5)\"")
client-urls = "http://$(at $n 4)"
peer-urls = "http://$(at $n 5)"
TOML
        start_node $n "$program" --addr="$(at $n 0)" --cfg="$work/$cluster/node$n.toml" ${options[@]+"${options[@]}"}
    done
    within 60 "every shard has three voters" "$program" ctl --node "$(at 0 0)" settled --even 1000 --calm 0 --wait 0
}
etcd_members() { echo "node0=http://$(at 0 1),node1=http://$(at 1 1),node2=http://$(at 2 1)"; }
# start_etcd_member N STATE, where STATE is that of the cluster: new or existing.
start_etcd_member() {
    start_node "$1" etcd --name "node$1" --data-dir "$work/$cluster/node$1" --initial-cluster "$(etcd_members)" --initial-cluster-state "$2" \
        --listen-peer-urls "http://$(at "$1" 1)" --initial-advertise-peer-urls "http://$(at "$1" 1)" \
        --listen-client-urls "http://$(at "$1" 0)" --advertise-client-urls "http://$(at "$1" 0)" \
        --logger zap --log-level error --quota-backend-bytes 8000000000
}
start_etcd() {
    local n
    for n in 0 1 2; do start_etcd_member $n new; done
    within 60 "etcd is healthy" curl -sf "http://$(at 2 0)/health"
    # A single connection goes to node0. The first node of MatrixKV leads its shard, so etcd's shall lead too.
    let_etcd_node0_lead
}
let_etcd_node0_lead() {
    local n id
    id=$(curl -s "http://$(at 0 0)/v3/maintenance/status" -d '{}' | sed 's/.*"member_id":"\([0-9]*\)".*/\1/')
    for n in 0 1 2; do
        curl -s "http://$(at $n 0)/v3/maintenance/transfer-leadership" -d "{\"targetID\":\"$id\"}" >/dev/null
    done
}

# Writes each key once. MatrixKV then gets as many random writes, so that its figures include the collection of garbage.
load() {
    if [[ $store == etcd* ]]; then
        CONNECTIONS=3 store=etcd-grpc ask load 256 3600 >/dev/null
        return
    fi
    [ "$case" != txn ] || "$program" ctl --node "$(at 0 0)" split "$(printf 'bench-%09d' $((keys / 2)))" >/dev/null || fail "the split"
    store=matrixkv ask load 256 3600 >/dev/null
    store=matrixkv ask age 256 3600 >/dev/null
    [[ $case == small || $case == slow ]] && return
    within 300 "the shards are split" "$program" ctl --node "$(at 0 0)" settled --calm 5 --wait 0
    echo "$(curl -s "http://$(at 0 0)/shards" | grep -o '"shard-id":' | wc -l) shards" >&2
}

# ask OP CALLERS SECONDS: prints the number of requests, how many a second, p50 and p99 in ms, and how many went wrong. The callers of
# a store whose name ends in "-shared" share the connections that `tune` has found.
ask() {
    local client=matrixkv port=${port_of[$cluster]} connections=${CONNECTIONS:-} kind=set
    case $store in
        *-rust) ask_in_rust "$@" && return ;;
        etcd) client=etcd ;;
        etcd-*) client=etcd-grpc ;;
        *-grpc-shared) client=etcd-grpc port=$((port + ETCD_API)) ;;
        *-shared) client=matrixkv-shared port=$((port + REDIS)) ;;
    esac
    [[ $1 != *get && $1 != scan ]] || kind=get
    [[ $store != *-shared || -n $connections || $2 -lt 32 ]] || connections=${fastest[$cluster $kind]}
    CONNECTIONS=$connections "$work/ask-$client" "$work/$cluster/floors" "$1" "$keys" "$2" "$3" $(seq "$port" 10 $((port + 10 * nodes - 1)))
}
# As `ask`, through the Rust client.
ask_in_rust() {
    local n addresses=()
    for ((n = 0; n < nodes; n++)); do addresses+=("$(at "$n" 0)"); done
    "$rust_client" "$1" "$keys" "$2" "$3" "${addresses[@]}"
}
# Sets `rust_client` to the program that loads a cluster through the Rust client. RUST_CLIENT names one that is built.
build_rust_client() {
    rust_client=${RUST_CLIENT:-$(cargo build --release --bench rust-client --message-format=json |
        sed -n 's/.*"executable":"\([^"]*rust_client[^"]*\)".*/\1/p')}
}
# Finds the number of shared connections at which sets are fastest, and that for gets. One connection goes to the leader alone.
tune() {
    local kind count
    for kind in set get; do
        fastest[$cluster $kind]=$(for count in 1 3 6 12 24; do
            echo "$count $(CONNECTIONS=$count ask $kind 256 2)"
        done | sort -k 3nr | awk 'NR == 1 { print $1 }')
    done
}
# Puts the newest etcd into PATH, unless ETCD names the folder of another one.
use_etcd() {
    local folder
    folder=${ETCD:-$(bash tests/bench/newest-etcd.sh)} || fail "no etcd was found; name its folder in ETCD"
    PATH=$folder:$PATH
}
# Waits until the nodes of all clusters together use under a fifth of a core, for ten seconds at most. After a test a
# cluster still flushes, and its shards send heartbeats until they are quiet. That would slow down the next one.
await_calm() {
    local pid files=() before now
    for pid in ${pids_of[*]}; do files+=("/proc/$pid/stat"); done
    for _ in $(seq 20); do
        before=${now:-}
        now=$(awk '{ cpu += $14 + $15 } END { print cpu }' "${files[@]}")
        [ -z "$before" ] || [ $((now - before)) -ge 10 ] || break
        sleep 0.5
    done
}
# build_client STORE PROTOCOL FLAG...
build_client() { cc -O2 -o "$work/ask-$1" tests/bench/client/{main,"$2"}.c "${@:3}"; }
