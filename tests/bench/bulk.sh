#!/usr/bin/env bash
# One round for record.sh: whole data sets, beside etcd. It times the restore of a backup into a new cluster, and the refill of a node
# that has lost its disk, without clients and beside them. Needs what bench.sh needs.
#   KEYS=N      keys with values of 1,000 bytes (default 300000)
#   RATE=N      requests a second of the clients during the second refill (default 2000)
#   OLD=PATH    another binary of MatrixKV, for a further column
# shellcheck disable=SC2004,SC2034,SC2154 # stores.sh shares these variables, and declares its maps
set -euo pipefail
cd "$(dirname "$0")/../.."
binary=${MATRIXKV:-target/release/matrixkv} rate=${RATE:-2000}
unset RATE
# shellcheck source=/dev/null
. tests/bench/stores.sh
case=bulk keys=${KEYS:-300000}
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
end_cluster() {
    local pid
    for pid in ${pids_of[$cluster]}; do kill -9 "$pid" && wait "$pid" || true; done 2>/dev/null
    unset "pids_of[$cluster]"
    rm -rf "${work:?}/$cluster"/node?
}
wipe_node2() {
    local pid=${pids_of[$cluster]##* }
    { kill -9 "$pid" && wait "$pid" || true; } 2>/dev/null
    pids_of[$cluster]=${pids_of[$cluster]% *}
    rm -rf "${work:?}/$cluster/node2"
}

ctl() { "$program" ctl --node "$(at 0 0),$(at 1 0)" "$@"; }
back_up_matrixkv() { ctl backup "$source/backup"; }
restore_matrixkv() {
    start "$program"
    "$program" ctl --node "$(at 0 0),$(at 1 0),$(at 2 0)" restore "$source/backup"
}
# Whether the new store of node2 votes in each shard. A replica gets its vote when it has caught up.
has_all_shards() {
    curl -sf "http://$(at 2 0)/shards" | awk -F '[:,]' '{
        own = $2
        shards = gsub(/"shard-id"/, "")
        exit !(shards && gsub("\"store-id\":" own ",\"role\":\".\",\"learner\":false", "") == shards)
    }'
}
refill_matrixkv() {
    start_node 2 "$program" --addr="$(at 2 0)" --cfg="$work/$cluster/node2.toml"
    quickly "the refill" has_all_shards
}

etcd_ctl() { etcdctl --endpoints "$(at 0 0)" "$@"; }
back_up_etcd() { mkdir "$source/backup" && etcd_ctl snapshot save "$source/backup/db"; }
# A linearizable read is answered when the member has applied all that is committed.
serves_last_key() { etcdctl --endpoints "$(at "$1" 0)" --command-timeout 1s get "$(printf 'bench-%09d' $((keys - 1)))" | grep -q bench; }
restore_etcd() {
    local n restoring=()
    reserve_cluster
    for n in 0 1 2; do
        etcdutl snapshot restore "$source/backup/db" --name node$n --data-dir "$work/$cluster/node$n" \
            --initial-cluster "$(etcd_members)" --initial-advertise-peer-urls "http://$(at $n 1)" &
        restoring+=($!)
    done
    wait "${restoring[@]}"
    for n in 0 1 2; do start_etcd_member $n new; done
    for n in 0 1 2; do quickly "the restore" serves_last_key $n; done
}
# Whether node2 has applied its snapshot. It often serves only after a timeout of seven seconds, which is no part of the transfer.
has_all_keys() {
    curl -sf "http://$(at 2 2)/metrics" | awk -v keys="$keys" '$1 == "etcd_debugging_mvcc_keys_total" { found = $2 } END { exit found < keys }'
}
refill_etcd() {
    quickly "the removal of the member" etcd_ctl member remove "$(etcd_ctl member list | awk -F ', ' '$3 == "node2" { print $1 }')"
    quickly "the new member" etcd_ctl member add node2 --peer-urls "http://$(at 2 1)"
    ETCD_LISTEN_METRICS_URLS="http://$(at 2 2)" start_etcd_member 2 existing
    quickly "the refill" has_all_keys
}

# Waits until a node can be replaced, and until no work of the last step is left. etcd wants five seconds of contact between members.
settle() {
    if [ "$kind" = etcd ]; then
        quickly "node2 serves" serves_last_key 2
        # After the loss of its leader, `member remove` would run into the timeout of etcdctl.
        let_etcd_node0_lead
        sleep 6
    else
        ctl settled --stores 3 --even 1000 --calm 1 --wait 300 >/dev/null || fail "not settled"
    fi
    await_calm
}
# measure COLUMN STORE BINARY
measure() {
    local column=$1 kind=${2%-*} source began clients found
    store=$2 program=$3 cluster=$1.source
    # All rounds of record.sh share its folder, and so one backup.
    source=$(dirname "${FIGURES:-$work/-}")/.$1
    if [ ! -d "$source" ]; then
        start "$program"
        store=${store/shared/grpc} CONNECTIONS=$([ "$kind" != etcd ] || echo 3) ask load 256 3600 >/dev/null
        mkdir "$source"
        cp "$work/$cluster/floors" "$source"
        "back_up_$kind" >"$work/$cluster/backup.log" 2>&1 || fail "the backup"
        end_cluster
    fi
    sync

    cluster=$1 began=$EPOCHREALTIME
    "restore_$kind" >"$work/restore.log" 2>&1 || fail "the restore: $(tail -n 3 "$work/restore.log")"
    figure[$column restore]=$(seconds_since "$began")
    cp "$source/floors" "$work/$cluster/"

    settle
    wipe_node2
    began=$EPOCHREALTIME
    "refill_$kind"
    figure[$column refill]=$(seconds_since "$began")

    settle
    wipe_node2
    # The election after the loss of a leader is no part of the refill.
    sleep 3
    CONNECTIONS=$([ "$kind" != etcd ] || echo 2) RATE=$rate "$work/ask-${store/shared/grpc}" "$work/$cluster/floors" mixed "$keys" 256 300 \
        "${port_of[$cluster]}" $((port_of[$cluster] + 10)) >"$work/clients" &
    clients=$! began=$EPOCHREALTIME
    "refill_$kind"
    figure[$column busy]=$(seconds_since "$began")
    kill -USR1 "$clients" && wait "$clients"
    read -ra found <"$work/clients"
    figure[$column p50]=${found[2]} figure[$column p99]=${found[3]} figure[$column wrong]=${found[4]}
    end_cluster
}

build_client matrixkv http
build_client etcd-grpc grpc -lnghttp2 || fail "apt-get install libnghttp2-dev"
use_etcd
columns=(MatrixKV etcd ${OLD:+"${OLD##*/}"})
measure MatrixKV matrixkv "$binary"
measure etcd etcd-shared etcd
[ -z "${OLD:-}" ] || measure "${columns[2]}" matrixkv "$OLD"

row() {
    local column
    printf '| %s' "$2"
    for column in "${columns[@]}"; do printf " | %.${3:-1}f" "${figure[$column $1]}"; done
    echo " |"
}
{
    echo "| $keys keys$(printf ' | %s' "${columns[@]}") |"
    echo "|---$(printf '|---:%.0s' "${columns[@]}")|"
    row restore "restore into a new cluster, s"
    row refill "refill of a wiped node, s"
    row busy "the same beside $rate requests a second, s"
    row p50 "p50 of these requests, ms"
    row p99 "p99 of these requests, ms"
    row wrong "errors and wrong answers" 0
} | tee -a "${FIGURES:-/dev/null}"
