#!/usr/bin/env bash
# One round for record.sh: half sets and half gets at a fixed rate, whether or not earlier requests have their answers. Both stores
# run at half of the rate that etcd reaches in a closed loop, and MatrixKV also at half of its own. Needs what bench.sh needs.
#   LASTS=N       seconds of each measurement (default 600)
# shellcheck disable=SC2034,SC2154 # stores.sh shares these variables
set -euo pipefail
cd "$(dirname "$0")/../.."
binary=${MATRIXKV:-target/release/matrixkv} lasts=${LASTS:-600}
# shellcheck source=/dev/null
. tests/bench/stores.sh
case=small keys=20000

build_client matrixkv http
build_client etcd-grpc grpc -lnghttp2 || fail "apt-get install libnghttp2-dev"
use_etcd
declare -A half_of
for store in matrixkv etcd-shared; do
    cluster=$store
    start "$binary"
    load
    [ "$store" = matrixkv ] || tune
    await_calm
    half_of[$store]=$(ask mixed 256 20 | awk '{ printf "%d", $2 / 2 }')
done

{
    echo "| store | at half the capacity of | a second | p50 ms | p99 ms | p99.9 ms | maximum ms | longest stall ms | wrong |"
    echo "|---|---|---:|---:|---:|---:|---:|---:|---:|"
    for run in etcd-shared/etcd-shared matrixkv/etcd-shared matrixkv/matrixkv; do
        store=${run%/*} cluster=${run%/*}
        await_calm
        RATE=${half_of[${run#*/}]} ask mixed 256 "$lasts" | awk -v store="$store" -v pace="${run#*/}" '
            { printf "| %s | %s | %d | %.1f | %.1f | %.1f | %.1f | %.1f | %d |\n", store, pace, $2, $3, $4, $6, $7, $8, $5 }'
    done
} | tee -a "${FIGURES:-/dev/null}"
