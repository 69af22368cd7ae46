#!/usr/bin/env bash
# Writes and reads of 256 callers, on MatrixKV and on each build of etcd. Each round goes through all ways to ask, so that all see the
# same machine. Prints a line for each measurement, of which figures.py makes tables. benchmarks.sh runs both, and says what they need.
#   ROUNDS=N           default 4
#   LASTS=N            seconds of each measurement (default 3)
#   ETCD=FOLDER        one more build of etcd, beside those of Debian 13 and Debian unstable
#   ETCD_CLIENT=FILE   a build of etcd_client.rs
set -euo pipefail
cd "$(dirname "$0")/../.."
. tests/bench/stores.sh
keys=20000

declare -A builds=()
for folder in "$(bash tests/bench/newest-etcd.sh trixie)" "$(bash tests/bench/newest-etcd.sh)" "${ETCD:-}"; do
    [ -z "$folder" ] || builds[$("$folder/etcd" --version | sed -n 's/^etcd Version: /etcd-/p')]=$folder
done
[ ${#builds[@]} -gt 0 ] || fail "no etcd was found; name its folder in ETCD"
build_client matrixkv http
build_client matrixkv-shared resp
build_client etcd-grpc grpc -lnghttp2 || fail "apt-get install libnghttp2-dev"
build_rust_client
etcd_client=${ETCD_CLIENT:-$(bash tests/bench/etcd-client.sh)}

# start_loaded CLUSTER STORE: writes each key once, and then as many random keys, so that MatrixKV collects garbage.
start_loaded() {
    store=$2
    new_cluster "$1"
    start_store
    load_keys
    ask age 256 3600 >/dev/null
}
# ask_by CLIENT OP
ask_by() {
    local grpc=etcd-shared address=http lasts=${LASTS:-3} endpoints
    [ "$cluster" != keyspace ] || grpc=matrixkv-grpc-shared address=etcd_addr
    case $1 in
        rust) store=matrixkv-rust ask "$2" 256 "$lasts" ;;
        redis) store=matrixkv-shared ask "$2" 256 "$lasts" ;;
        http) store=matrixkv ask "$2" 256 "$lasts" ;;
        grpc-*) CONNECTIONS=${1#grpc-} store=$grpc ask "$2" 256 "$lasts" ;;
        stock)
            mapfile -t endpoints < <(each "$address")
            "$etcd_client" "$2" "$keys" 256 "$lasts" "${endpoints[@]}"
            ;;
    esac
}

node_arguments=(--shard-capacity=30000)
start_loaded shards matrixkv
node_arguments=()
start_loaded plain matrixkv
serves_etcd=true start_loaded keyspace matrixkv-grpc-shared
ways=(plain/{rust,redis,http} shards/{rust,http} keyspace/{stock,grpc-1,grpc-3})
for build in "${!builds[@]}"; do
    PATH=${builds[$build]}:$PATH start_loaded "$build" etcd-shared
    ways+=("$build"/{stock,grpc-1,grpc-3})
done
use_cluster shards
within 300 "the shards are split" first_ctl settled --calm 5 --wait 0

for _ in $(seq "${ROUNDS:-4}"); do
    for op in set get; do
        for way in "${ways[@]}"; do
            use_cluster "${way%/*}"
            await_calm
            before=$(each cpu_of | sum)
            found=$(ask_by "${way#*/}" $op) || fail "no result of $way"
            echo "$way $op $found $(($(each cpu_of | sum) - before))"
        done
    done
done
