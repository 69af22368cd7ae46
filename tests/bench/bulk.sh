#!/usr/bin/env bash
# Whole data sets, beside etcd. It times the start of an empty cluster, the restore of a backup, and the refill of a node
# that has lost its disk, without clients and beside them. Needs what bench.sh needs.
#   KEYS=N      keys with values of 1,000 bytes (default 300000)
#   RATE=N      requests a second of the clients during the second refill (default 2000)
#   OLD=PATH    another binary of MatrixKV, for a further column
# shellcheck disable=SC2004,SC2034,SC2154 # stores.sh shares these variables, and declares its maps
set -euo pipefail
cd "$(dirname "$0")/../.."
rate=${RATE:-2000}
unset RATE
# shellcheck source=/dev/null
. tests/bench/stores.sh
keys=${KEYS:-300000}
declare -A figure

# quickly WHAT COMMAND...: waits for the command to succeed. It asks more often than `within`, since the wait is measured.
quickly() {
    local until=$((SECONDS + 300))
    until "${@:2}" >/dev/null 2>&1; do
        [ "$SECONDS" -lt "$until" ] || fail "$1"
        sleep 0.1
    done
}
seconds_since() { awk -v began="$1" -v now="$EPOCHREALTIME" 'BEGIN { printf "%.1f", now - began }'; }
wipe() {
    kill_hard "$1"
    rm -rf "$work/node$1"
}

back_up_matrixkv() { first_ctl backup "$backup"; }
begin_matrixkv() { start_all; }
restore_matrixkv() { ctl "$(each http | paste -sd ,)" restore "$backup"; }
# Whether the new store of the last node votes in each shard. A replica gets its vote when it has caught up.
has_all_shards() {
    curl -sf "http://$(http "$last")/shards" | awk -F '[:,]' '{
        own = $2
        shards = gsub(/"shard-id"/, "")
        exit !(shards && gsub("\"store-id\":" own ",\"role\":\".\",\"learner\":false", "") == shards)
    }'
}
refill_matrixkv() {
    start "$last"
    quickly "the refill" has_all_shards
}

etcd_ctl() { etcdctl --endpoints "$(http "${nodes[0]}")" "$@"; }
back_up_etcd() { etcd_ctl snapshot save "$backup"; }
# A linearizable read is answered when the member has applied all that is committed.
serves_last_key() { etcdctl --endpoints "$(http "$1")" --command-timeout 1s get "$(printf 'bench-%09d' $((keys - 1)))" | grep -q bench; }
begin_etcd() {
    each start_etcd_member
    quickly "the start" curl -sf "http://$(http "$last")/health"
}
restore_etcd() {
    local n restoring=()
    for n in "${nodes[@]}"; do
        etcdutl snapshot restore "$backup" --name "node$n" --data-dir "$work/node$n" \
            --initial-cluster "$(etcd_members)" --initial-advertise-peer-urls "$(etcd_peer "$n")" 2>&1 &
        restoring+=($!)
    done
    wait "${restoring[@]}"
    each start_etcd_member
    for n in "${nodes[@]}"; do quickly "the restore" serves_last_key "$n"; done
}
# Whether the last member has applied its snapshot. It often serves only after a timeout of seven seconds, which is no part of the transfer.
has_all_keys() {
    curl -sf "http://$(etcd_addr "$last")/metrics" | awk -v keys="$keys" '$1 == "etcd_debugging_mvcc_keys_total" { found = $2 } END { exit found < keys }'
}
refill_etcd() {
    quickly "the removal of the member" etcd_ctl member remove "$(etcd_ctl member list | awk -F ', ' -v name="node$last" '$3 == name { print $1 }')"
    quickly "the new member" etcd_ctl member add "node$last" --peer-urls "$(etcd_peer "$last")"
    ETCD_LISTEN_METRICS_URLS="http://$(etcd_addr "$last")" start_etcd_member "$last" existing
    quickly "the refill" has_all_keys
}

# Waits until a node can be replaced, and until no work of the last step is left. etcd wants five seconds of contact between members.
settle() {
    if [ "$kind" = etcd ]; then
        quickly "the last member serves" serves_last_key "$last"
        # After the loss of its leader, `member remove` would run into the timeout of etcdctl.
        let_first_etcd_member_lead
        sleep 6
    else
        first_ctl settled --stores 3 --even 1000 --calm 1 --wait 300 >/dev/null || fail "not settled"
    fi
    await_calm
}
# measure COLUMN STORE BINARY
measure() {
    local column=$1 kind=${2%-*} store=$2 binary=$3 backup=$work/$1.backup last began found
    new_cluster "$column.source"
    start_store
    load_keys
    "back_up_$kind" >"$work/backup.log" 2>&1 || fail "the backup"
    each wipe
    sync

    new_cluster "$column"
    last=${nodes[2]} began=$EPOCHREALTIME
    "begin_$kind" >"$work/restore.log" || fail "the start"
    figure[$column start]=$(seconds_since "$began")
    # etcd restores only into folders from which no member runs.
    [ "$kind" != etcd ] || each wipe
    began=$EPOCHREALTIME
    "restore_$kind" >"$work/restore.log" || fail "the restore"
    figure[$column restore]=$(seconds_since "$began")
    cp "$work/$column.source.floors" "$work/$cluster.floors"

    settle
    wipe "$last"
    began=$EPOCHREALTIME
    "refill_$kind"
    figure[$column refill]=$(seconds_since "$began")

    settle
    wipe "$last"
    # The election after the loss of a leader is no part of the refill.
    sleep 3
    CONNECTIONS=$([ "$kind" != etcd ] || echo 2) RATE=$rate "$work/ask-$store" "$work/$cluster.floors" mixed "$keys" 256 300 \
        "$(http_port "${nodes[0]}")" "$(http_port "${nodes[1]}")" >"$work/clients" &
    load=$! began=$EPOCHREALTIME
    "refill_$kind"
    figure[$column busy]=$(seconds_since "$began")
    kill -USR1 "$load" && wait "$load"
    load=
    read -ra found <"$work/clients"
    figure[$column p50]=${found[2]} figure[$column p99]=${found[3]} figure[$column wrong]=${found[4]}
    each wipe
    rm -r "$backup"
}

build_client matrixkv http
build_client etcd-grpc grpc -lnghttp2 || fail "apt-get install libnghttp2-dev"
use_etcd
columns=(MatrixKV etcd ${OLD:+"${OLD##*/}"})
measure MatrixKV matrixkv "$binary"
measure etcd etcd-grpc etcd
[ -z "${OLD:-}" ] || measure "${columns[2]}" matrixkv "$OLD"

row() {
    local column
    printf '| %s' "$2"
    for column in "${columns[@]}"; do printf " | %.${3:-1}f" "${figure[$column $1]}"; done
    echo " |"
}
echo "| $keys keys$(printf ' | %s' "${columns[@]}") |"
echo "|---$(printf '|---:%.0s' "${columns[@]}")|"
row start "start of an empty cluster, s"
row restore "restore, s"
row refill "refill of a wiped node, s"
row busy "refill beside $rate requests a second, s"
row p50 "p50 of these requests, ms"
row p99 "p99 of these requests, ms"
row wrong "errors and wrong answers" 0
