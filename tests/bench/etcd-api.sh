#!/usr/bin/env bash
# One round for record.sh: the same gRPC client asks three nodes of MatrixKV and three of etcd. Needs what bench.sh needs.
#   LASTS=N       seconds of each measurement (default 20)
# shellcheck disable=SC2034,SC2154 # stores.sh shares these variables
set -euo pipefail
cd "$(dirname "$0")/../.."
binary=${MATRIXKV:-target/release/matrixkv} lasts=${LASTS:-20}
# shellcheck source=/dev/null
. tests/bench/stores.sh
case=etcd-api keys=20000 stores=(matrixkv-grpc-shared etcd-shared)

build_client etcd-grpc grpc -lnghttp2 || fail "apt-get install libnghttp2-dev"
use_etcd
for store in "${stores[@]}"; do
    cluster=$store
    start "$binary"
    CONNECTIONS=3 ask load 256 600 >/dev/null
    tune
done

# row TITLE OP CALLERS FIELD: the FIELD of what `ask` prints, for each store.
row() {
    local answer figures=()
    for store in "${stores[@]}"; do
        cluster=$store
        await_calm
        read -ra answer <<<"$(ask "$2" "$3" "$lasts")"
        [ "${answer[4]:-}" = 0 ] || fail "$store has given ${answer[4]:-only} wrong answers: $1"
        figures+=("${answer[$4]}")
    done
    awk -v title="$1" '{ printf "| %s | %s | %s | %.2f |\n", title, $1, $2, $1 / $2 }' <<<"${figures[*]}"
}
{
    echo "| | MatrixKV | etcd | ratio |"
    echo "|---|---:|---:|---:|"
    row "puts a second" set 256 1
    row "gets a second" get 256 1
    row "one caller's put, p50 ms" set 1 2
} | tee -a "${FIGURES:-/dev/null}"
