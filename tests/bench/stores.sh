# Sourced by the benchmarks: several clusters of MatrixKV and etcd beside each other, on tests/support/nodes.sh, and the load program of
# tests/bench/client. The functions act on `$cluster`, which has `$keys` keys, and ask it in the way that `$store` names.
. tests/support/nodes.sh
has_short_down_times=false
# The standard output is for tables.
say() { :; }

MEMORY_MAX_MB=512
declare -A nodes_of=()
next_node=0
use_cluster() {
    cluster=$1
    read -ra nodes <<<"${nodes_of[$1]:-}"
}
# new_cluster NAME [NODES]: gives it numbers for its nodes, by default three, and uses it.
new_cluster() {
    nodes_of[$1]=$(seq -s ' ' $next_node $((next_node + ${2:-3} - 1)))
    next_node=$((next_node + ${2:-3}))
    use_cluster "$1"
}
start_store() { if [[ $store == etcd* ]]; then start_etcd; else start_all; fi; }
# each FUNCTION: its result for each node.
each() {
    local node
    for node in "${nodes[@]}"; do "$1" "$node"; done
}
first_ctl() { ctl "$(http "${nodes[0]}")" "$@"; }
# The CPU time of a node so far, in hundredths of a second.
cpu_of() { awk '{ print $14 + $15 }' "/proc/${pids[$1]}/stat"; }
sum() { awk '{ sum += $1 } END { printf "%.0f\n", sum }'; }

# Puts the etcd of Debian 13 into PATH, unless ETCD names the folder of another one. figures.sh compares it with the newest one.
use_etcd() {
    local folder
    folder=${ETCD:-$(bash tests/bench/newest-etcd.sh trixie)} || fail "no etcd was found; name its folder in ETCD"
    PATH=$folder:$PATH
}
etcd_peer() { echo "http://127.0.0.1:$(($(http_port "$1") + 1))"; }
etcd_member() { echo "node$1=$(etcd_peer "$1")"; }
etcd_members() { each etcd_member | paste -sd ,; }
# start_etcd_member NODE [STATE], where STATE is that of the cluster: new or existing.
start_etcd_member() {
    launch "$1" etcd --name "node$1" --data-dir "$work/node$1" --initial-cluster "$(etcd_members)" --initial-cluster-state "${2:-new}" \
        --listen-peer-urls "$(etcd_peer "$1")" --initial-advertise-peer-urls "$(etcd_peer "$1")" \
        --listen-client-urls "http://$(http "$1")" --advertise-client-urls "http://$(http "$1")" \
        --logger zap --log-level error --quota-backend-bytes 8000000000
}
start_etcd() {
    each start_etcd_member
    within 60 "etcd is healthy" curl -sf "http://$(http "${nodes[2]}")/health"
    # A single connection goes to the first node. That of MatrixKV leads its shard, so etcd's shall lead too.
    let_first_etcd_member_lead
}
let_first_etcd_member_lead() {
    local address id
    id=$(curl -s "http://$(http "${nodes[0]}")/v3/maintenance/status" -d '{}' | sed 's/.*"member_id":"\([0-9]*\)".*/\1/')
    for address in $(each http); do
        curl -s "http://$address/v3/maintenance/transfer-leadership" -d "{\"targetID\":\"$id\"}" >/dev/null
    done
}

# Writes each key once.
load_keys() {
    case $store in
        etcd* | *-grpc-shared) CONNECTIONS=3 store=${store/#etcd*/etcd-grpc} ask load 256 3600 ;;
        *) store=matrixkv ask load 256 3600 ;;
    esac >/dev/null
}
# ask OP CALLERS SECONDS: prints the number of requests, how many a second, p50 and p99 in ms, and how many went wrong. The callers of
# a store whose name ends in "-shared" share one connection to each node, as in etcd's own clients.
ask() {
    local client=matrixkv port=http_port connections=${CONNECTIONS:-}
    case $store in
        *-rust) "$rust_client" "$1" "$keys" "$2" "$3" $(each http); return ;;
        etcd) client=etcd ;;
        etcd-*) client=etcd-grpc ;;
        *-grpc-shared) client=etcd-grpc port=etcd_port ;;
        *-shared) client=matrixkv-shared port=redis_port ;;
    esac
    [[ $store != *-shared || -n $connections || $2 -lt 32 ]] || connections=${#nodes[@]}
    CONNECTIONS=$connections "$work/ask-$client" "$work/$cluster.floors" "$1" "$keys" "$2" "$3" $(each $port)
}
# Sets `rust_client` to the program that loads a cluster through the Rust client. RUST_CLIENT names one that is built.
build_rust_client() {
    # This builds the server too. Without `-p`, the simulator's tests would turn on the feature `planted` in it.
    rust_client=${RUST_CLIENT:-$(cargo build --release -p matrixkv --bench rust-client --message-format=json |
        sed -n 's/.*"executable":"\([^"]*rust_client[^"]*\)".*/\1/p')}
}
# Waits until the nodes of all clusters together use under a fifth of a core, for ten seconds at most. After a test a
# cluster still flushes, and its shards send heartbeats until they are quiet. That would slow down the next one.
await_calm() {
    local pid files=() before now
    for pid in "${pids[@]}"; do files+=("/proc/$pid/stat"); done
    for _ in $(seq 20); do
        before=${now:-}
        now=$(awk '{ cpu += $14 + $15 } END { print cpu }' "${files[@]}")
        [ -z "$before" ] || [ $((now - before)) -ge 10 ] || break
        sleep 0.5
    done
}
# build_client STORE PROTOCOL FLAG...
build_client() { cc -O2 -o "$work/ask-$1" tests/bench/client/{main,"$2"}.c "${@:3}"; }
