#!/usr/bin/env bash
# Clusters of three nodes on this machine, MatrixKV beside etcd, with the same requests: values of 1,000 bytes, synced
# writes, linearizable reads, every answer checked. All clusters are loaded first. Then each test goes through all of them,
# so that figures which are compared were measured within a minute. Needs the release binary and the Debian packages below.
#   ROUNDS=N      how often each test runs (default 3)
#   LASTS=N       seconds of each measurement (default 20); a quarter of it for skewed keys, and for few connections outside "txn"
#   CASES=...     some of "small shards million slow" (the default), "txn", "etcd-api", and "ten-million", which needs 70 GB of disk.
#                 "small" has 20,000 keys, "shards" has them in a thousand shards, and in "slow" each sync takes 10 ms longer.
#                 The millions have a `memory-max` of 512 MB
#   STORES=...    some of "matrixkv etcd-grpc", with a connection for each caller, "matrixkv-rust matrixkv-shared etcd-shared", whose
#                 callers share connections (these five are the default), "etcd", its JSON gateway, and "matrixkv-grpc-shared",
#                 the store of the case "etcd-api". `NAME=PATH` is another binary of MatrixKV, which must know `--peers`
#   ETCD=FOLDER   the etcd to compare with, instead of that of Debian 13
#   TESTS=...     some of the tests that `tests_of` names. "mixed" is half sets and half gets, in a skewed test half of the requests go to
#                 a thousandth of the keys, "get-beside-N" has one reader on each node beside N writers, and "update" writes as
#                 the API server of Kubernetes does
#   ROWS=FILE     keeps the figures of each round there, for tables.awk
set -euo pipefail
cd "$(dirname "$0")/../.."
packages="libnghttp2-dev python3"
rounds=${ROUNDS:-3} lasts=${LASTS:-20}
. tests/bench/stores.sh

keys_of() {
    case $1 in
        small | shards | slow | txn | etcd-api) echo 20000 ;;
        million) echo 1000000 ;;
        ten-million) echo 10000000 ;;
        *) fail "there is no case \"$1\"" ;;
    esac
}
# tests_of CASE STORE. A test has 256 callers, unless its name has another number.
tests_of() {
    case $1/$2 in
        etcd-api/*-grpc-shared) echo set get set-1 update ;;
        small/etcd-shared) echo "$(tests_of small matrixkv)" update ;;
        etcd-api/* | */*-grpc-shared) ;;
        shards/etcd* | ten-million/etcd*) ;;
        txn/matrixkv-rust | slow/matrixkv-rust) ;;
        small/matrixkv-rust) echo set get set-1 get-1 ;;
        */matrixkv-rust) echo set get ;;
        txn/matrixkv-shared | slow/matrixkv-shared) echo set ;;
        */matrixkv-shared) echo set get mixed skewed-set skewed-get skewed-mixed ;;
        txn/*) echo set txn-one txn-two set-1 txn-one-1 txn-two-1 txn-hot ;;
        slow/*) echo set set-1 get-beside-6 get-beside-256 ;;
        small/*) echo set get mixed scan skewed-set skewed-get skewed-mixed set-1 get-1 ;;
        *) echo set get mixed scan skewed-set skewed-get skewed-mixed ;;
    esac
}
has_test() { [[ " $(tests_of "$1" "$2") " == *" $3 "* ]]; }
# Makes the variables name the cluster of this case and store. All ways to ask a store share one.
choose() {
    case=$1 store=${2%%=*} keys=$(keys_of "$1")
    cluster=$1.${store%-shared}
    cluster=${cluster%-grpc}
    use_cluster "${cluster%-rust}"
}
# start_case BINARY: starts the chosen cluster, and writes each key once. MatrixKV then gets as many random writes, so that its figures
# include the collection of garbage.
start_case() {
    local binary=$1 node_prefix=() node_arguments=() node_limits="" node_schedule="" serves_etcd=false
    case $case in
        slow) node_prefix=("$work/slow" 10) ;;
        shards) node_arguments=(--shard-capacity=30000) ;;
        *million) node_limits="limits.memory-max = \"${MEMORY_MAX_MB}MB\"" ;;
        txn) node_schedule="split-load = 0" ;;
        etcd-api) serves_etcd=true ;;
    esac
    new_cluster "$cluster"
    start_store
    if [[ $store == etcd* || $case == etcd-api ]]; then
        load_keys
        return
    fi
    [ "$case" != txn ] || first_ctl split "$(printf 'bench-%09d' $((keys / 2)))" >/dev/null || fail "the split"
    load_keys
    store=matrixkv ask age 256 3600 >/dev/null
    [[ $case == small || $case == slow ]] && return
    within 300 "the shards are split" first_ctl settled --calm 5 --wait 0
    echo "$(curl -s "http://$(http "${nodes[0]}")/shards" | grep -o '"shard-id":' | wc -l) shards" >&2
}

folder_of() { echo "$work/node$1"; }
# CPU of all nodes in hundredths of a second, and the bytes that they have written to the disk.
used() {
    local node files=()
    for node in "${nodes[@]}"; do files+=("/proc/${pids[node]}/stat" "/proc/${pids[node]}/io"); done
    awk 'NF > 15 { cpu += $14 + $15 } $1 == "write_bytes:" { bytes += $2 } END { printf "%d %.0f", cpu, bytes }' "${files[@]}"
}
# CPU seconds of the drivers of all nodes. etcd and older builds have no such metric.
used_by_drivers() {
    local address
    for address in $(each http); do curl -s "http://$address/metrics"; done | awk '$1 == "matrixkv_driver_cpu_seconds_total" { cpu += $2 } END { print cpu + 0 }'
}
# Reads files without reading ahead: Linux would cache them in large units, and count a whole unit for each later write.
READ='import os, sys
for file in map(lambda name: open(name, "rb", 0), sys.argv[1:]):
    os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_RANDOM)
    while file.read(8 << 20): pass'
# measure TEST: requests a second, p50, p99, wrong answers, µs of CPU a request, and bytes written for a byte on one node.
measure() {
    local op=$1 connections=256 before found writers= drivers lasts=$lasts
    [[ $case == txn || $op =~ ^(set|get|mixed|scan|update)$ ]] || lasts=$(((lasts + 3) / 4))
    # The tests of other clusters may have pushed these files out of the page cache.
    [ "$case" != million ] || find $(each folder_of) -type f \( -name 'store.*' -o -name db \) -exec python3 -c "$READ" {} +
    await_calm
    case $op in
        get-beside-*)
            ask set "${op##*-}" $((lasts + 1)) >/dev/null &
            op=get connections=3 writers=$!
            ;;
        txn-hot) connections=64 ;;
        *-1) op=${op%-1} connections=1 ;;
    esac
    before=$(used) drivers=$(used_by_drivers)
    found=$(ask "$op" "$connections" "$lasts")
    [ -n "$found" ] || fail "no result of $store"
    [ "$op" != mixed ] || echo "$drivers $(used_by_drivers) $before $(used)" >>"$work/$cluster.drivers"
    echo "$found $before $(used)" | awk -v op="${op#skewed-}" -v beside="$writers" '{
        written = op == "set" ? sprintf("%.1f", ($9 - $7) / 3 / ($1 * 1000)) : "-"
        print $2, $3, $4, $5, beside ? "-" : sprintf("%.0f", ($8 - $6) * 10000 / $1), written
    }'
    [ -z "$writers" ] || wait "$writers"
}
# The most memory that a node has had and the mean size of a node's folder, in MB, and the drivers' share of the CPU in `mixed`.
sizes() {
    local node
    for node in "${nodes[@]}"; do megabytes "$node" VmHWM; done | sort -n | tail -n 1
    du -smc --exclude=ballast $(each folder_of) | awk 'END { printf "%.0f\n", $1 / 3 }'
    touch "$work/$cluster.drivers"
    awk '{ own += $2 - $1; all += ($5 - $3) / 100 } END { print own ? sprintf("%.2f", own / all) : "-" }' "$work/$cluster.drivers"
}

for tool in cc curl python3; do command -v $tool >/dev/null || fail "there is no $tool here: apt-get install $packages"; done
read -ra cases <<<"${CASES:-small shards million slow}"
read -ra stores <<<"${STORES:-matrixkv etcd-grpc matrixkv-rust matrixkv-shared etcd-shared}"
[[ " ${cases[*]} " != *" slow "* ]] || cc -O2 -pthread -o "$work/slow" tests/bench/slow.c || fail "slow.c needs Linux 5.19"
build_client matrixkv http
build_client matrixkv-shared resp
[[ " ${stores[*]} " != *" matrixkv-rust "* ]] || build_rust_client
[[ " ${stores[*]}" != *" etcd"* ]] || use_etcd
if [[ " ${stores[*]}" == *" etcd"* || ${stores[*]} == *-grpc-shared* ]]; then
    build_client etcd http -DETCD=1 && build_client etcd-grpc grpc -lnghttp2 || fail "apt-get install $packages"
fi
for one in "${cases[@]}"; do
    for named in "${stores[@]}"; do
        choose "$one" "$named"
        [ -n "$(tests_of "$case" "$store")" ] && [ -z "${nodes_of[$cluster]:-}" ] || continue
        began=$SECONDS
        start_case "$([[ $named == *=* ]] && echo "${named#*=}" || echo "$binary")"
        echo "$cluster has $keys keys after $((SECONDS - began)) s" >&2
    done
done

table=${ROWS:-$work/table}
: >"$table"
row() { printf '| %-11s | %-15s | %-14s | %8s | %7s | %7s | %5s | %6s | %7s |\n' "$@" | tee -a "$table"; }
row case store test "a second" "p50 ms" "p99 ms" wrong "CPU µs" written
for _ in $(seq "$rounds"); do
    for test in ${TESTS:-$(tests_of small etcd-shared) get-beside-6 get-beside-256 txn-one txn-two txn-one-1 txn-two-1 txn-hot}; do
        for one in "${cases[@]}"; do
            for named in "${stores[@]}"; do
                choose "$one" "$named"
                has_test "$case" "$store" "$test" || continue
                figures=$(measure "$test")
                row "$case" "$store" "$test" $figures
            done
        done
    done
done
for name in $(printf '%s\n' "${!nodes_of[@]}" | sort); do
    use_cluster "$name"
    echo "| ${cluster/./ | } |" $(sizes | sed 's/$/ |/') >>"$table"
done
echo
awk -f tests/bench/bench.awk "$table"
