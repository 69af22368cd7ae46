#!/usr/bin/env bash
# A keyspace of ten times its cache beside etcd, each on three nodes with a round trip of 20 ms between them. Prints a table. Takes
# about four minutes, in a network namespace of its own. Needs the release binary, /dev/net/tun, and the packages curl, jq, iproute2 and
# libnghttp2-dev.
#   MATRIXKV=FILE   another binary
#   ETCD=FOLDER     the etcd to compare with, instead of that of Debian 13
#   KEYS=N          keys with values of 1,000 bytes (default 336000, which is ten times the largest cache of 32MB)
#   LASTS=N         seconds of each measurement of a rate (default 3); that of one caller takes a third of it
set -euo pipefail
cd "$(dirname "$0")/../.."
if [ "${1:-}" != isolated ]; then
    # The namespace reaches no mirror of Debian.
    ETCD=${ETCD:-$(bash tests/bench/newest-etcd.sh trixie)}
    ETCD=$ETCD exec unshare --map-root-user --net bash tests/bench/etcd-distance.sh isolated
fi
ip link set lo up
. tests/bench/stores.sh
export no_proxy='*'
ROUND_TRIP_MS=20
keys=${KEYS:-336000} lasts=${LASTS:-3}

# The nodes of both stores reach each other in this network, and clients reach them at 127.0.0.1.
network=10.0.0
etcd_peer() { echo "http://$(host "$1"):2380"; }
for node in $(seq 0 5); do ip address add "$(host "$node")/32" dev lo; done

# From now on, each packet to the address of a node passes through distance.c. Connections stay open.
add_distance() {
    local round_trip
    ip tuntap add far mode tun
    ip link set far mtu 65000 txqueuelen 10000 up
    # The packets return from the device with a source address of this machine.
    echo 1 >/proc/sys/net/ipv4/conf/far/accept_local
    echo 0 | tee /proc/sys/net/ipv4/conf/{all,far}/rp_filter >/dev/null
    "$work/distance" far $((ROUND_TRIP_MS / 2)) &
    pids[9]=$!
    ip route add "$network.0/24" dev far table 100
    # The table of local addresses comes first unless it is moved.
    ip rule add priority 2 table local
    ip rule add priority 1 iif lo table 100
    ip rule delete priority 0
    for _ in 1 2 3; do round_trip=$(curl -s -m 10 -o /dev/null -w '%{time_connect}' "$(etcd_peer 3)/version"); done
    awk -v seconds="$round_trip" -v ms=$ROUND_TRIP_MS 'BEGIN { exit !(seconds * 1000 >= ms && seconds * 1000 < 1.5 * ms) }' ||
        fail "a round trip between nodes takes $round_trip s"
}

choose() {
    use_cluster "$1"
    if [ "$1" = etcd ]; then store=etcd-shared address=http; else store=matrixkv-grpc-shared address=etcd_addr; fi
}
# node_in_role leader|follower: a node of the chosen cluster. A keyspace names its sequencer as the leader.
node_in_role() {
    local node role
    for node in "${nodes[@]}"; do
        role=$(curl -fsS -m 10 "http://$($address "$node")/v3/maintenance/status" -d '{}' |
            jq -r 'if .leader == .header.member_id then "leader" else "follower" end')
        if [ "$role" = "$1" ]; then echo "$node" && return; fi
    done
    fail "$cluster has no $1"
}
# measure OP CALLERS ROLE: prints the rate of these callers, the p50 of one caller, and how many requests went wrong.
measure() {
    local node many one
    await_calm
    node=$(node_in_role "$3") || return
    local nodes=("$node")
    one=$(ask "$1" 1 $(((lasts + 2) / 3))) || return
    many=$(CONNECTIONS=1 ask "$1" "$2" "$lasts") || return
    echo "$many $one" | awk '{ print $2, $8, $5 + $10 }'
}

use_etcd
build_client etcd-grpc grpc -lnghttp2 || fail "apt-get install libnghttp2-dev"
cc -O2 -o "$work/distance" tests/bench/distance.c
serves_etcd=true
for name in keyspace etcd; do
    began=$SECONDS
    new_cluster $name
    choose $name
    start_store
    load_keys
    echo "$name has $keys keys after $((SECONDS - began)) s" >&2
done
choose keyspace
first_ctl settled --calm 3 --wait 120 >&2 || fail "the shards do not settle"
shards=$(curl -fsS "http://$(http 0)/shards" | jq '.shards | length')
add_distance

# Reading all keys before the updates would take longer than all measurements together.
export KNOWS_REVISIONS=1
wrong_of_keyspace=0 wrong_of_etcd=0
cat >"$work/table" <<END
$keys keys with values of 1,000 bytes are $((keys * 1000 / 1048576)) MB. The cluster of MatrixKV has $shards shards.

| request | node | MatrixKV, per second | etcd, per second | times etcd | MatrixKV, p50 ms | etcd, p50 ms |
|---|---|---:|---:|---:|---:|---:|
END
# The puts come last, since one that fails leaves the revision of its key unknown.
for test in "get 256 get" "list 16 list" "update 256 update beside a watcher" "set 256 put"; do
    read -r op callers title <<<"$test"
    for role in leader follower; do
        choose keyspace
        ours=$(measure "$op" "$callers" $role) || fail "no result of MatrixKV for $op"
        choose etcd
        theirs=$(measure "$op" "$callers" $role) || fail "no result of etcd for $op"
        echo "$op at the $role, as rate, p50 and errors: MatrixKV $ours, etcd $theirs" >&2
        wrong_of_keyspace=$((wrong_of_keyspace + ${ours##* }))
        wrong_of_etcd=$((wrong_of_etcd + ${theirs##* }))
        echo "$ours $theirs" | awk -v row="$title | $role" '{
            printf "| %s | %d | %d | %s | %.1f | %.1f |\n", row, $1, $4, $4 ? sprintf("%.2f", $1 / $4) : "", $2, $5
        }' >>"$work/table"
    done
done
cat "$work/table"
printf '\n%s\n' "Errors and wrong answers: $wrong_of_keyspace of MatrixKV, and $wrong_of_etcd of etcd."
