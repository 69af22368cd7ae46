#!/usr/bin/env bash
# Makes killed.tar.gz, the folders of three nodes after `kill -9`; backup.tar.gz, a chain of three backups of the same
# cluster; and peers.tar.gz, the folders of four nodes that were started without files, and shut down gracefully.
#   tests/stored/format13/make.sh SERVER_OF_bce6fbf1
# Versions differ from run to run, so record the answers in killed.txt and peers.txt again afterwards; see CONTRIBUTING.md.
set -euo pipefail
server=$(realpath "$1")
out=$(realpath "$(dirname "$0")")
folder=$(mktemp -d)
pids=()
trap 'kill -9 "${pids[@]}" 2>/dev/null || true; rm -rf "$folder"' EXIT
cd "$folder"
export MATRIXKV_NODES=127.13.9.1:18080 MATRIXKV_TOKEN=token-of-root

for host in 127.13.9.{1,2,3}; do
    join=http://127.13.9.1:2380
    [ "$host" != 127.13.9.1 ] || join=
    mkdir "$host"
    cat >"$host/cube.toml" <<END
addr-raft = "$host:20001"
addr-client = "$host:20002"
dir-data = "data"
capacity = "1GB"

# Small files, for a small archive.
[limits]
disk-reserve = "16KB"
journal-bytes-max = "128KB"

[redis]
addr = "$host:6379"

[prophet]
name = "$host"
rpc-addr = "$host:10001"
prophet-node = true

[prophet.embed-etcd]
join = "$join"
client-urls = "http://$host:2379"
peer-urls = "http://$host:2380"
END
done

start_nodes() {
    for host in 127.13.9.{1,2,3}; do
        (cd "$host" && exec "$server" --addr "$host:18080" 2>"../$host.log") &
        pids+=($!)
    done
    ask GET /ready
}

# ask METHOD PATH [OPTIONS OF CURL]
ask() {
    curl -sS --fail --retry 30 --retry-delay 1 --retry-all-errors -o /dev/null -H "Authorization: Bearer $MATRIXKV_TOKEN" \
        -X "$1" "${@:3}" "http://$MATRIXKV_NODES$2"
}

# user NAME FURTHER_FIELDS
user() {
    hash=$(printf 'token-of-%s' "$1" | sha256sum | cut -d ' ' -f 1)
    ask POST /users -d "{\"command\":\"put\",\"name\":\"$1\",\"token-sha256\":\"$hash\",$2}"
}

# txn STEPS [OPTIONS OF CURL]
txn() { ask POST /txn -d "{\"then\":[$1]}" "${@:2}"; }

# long COUNT: so many times 372 bytes, which compress well.
long() { for _ in $(seq "$1"); do seq 120; done; }

# load PREFIX COUNT BYTES: the value of each key is its number, padded to this length.
load() {
    for number in $(seq -w "$2"); do printf '%s%s\t%*s\n' "$1" "$number" "$3" "$number"; done >rows.tsv
    "$server" ctl load rows.tsv
}

start_nodes
user root '"role":"admin"'
user reader '"role":"client","read":["key/"]'
"$server" ctl config set merge-after 2h
"$server" ctl config set split-load 0
"$server" ctl settled --stores 3 --calm 3 --even 100
"$server" ctl config set avoid-leaders '["127.13.9.3"]'

# Three shards. The second one has merged with a fourth, and a deleted range crosses the first boundary.
load key/ 60 2
for key in key/20 key/40 m; do "$server" ctl split "$key"; done
ask PUT '/kv/key/45?ttl=4380000h' -d 'merged, with a TTL'
"$server" ctl merge key/40
ask POST /delete-range -d '{"start":"key/15","end":"key/25"}'
ask PUT /kv/key/22 -d 'after the deletion'

# Values over 256 bytes go to store.values. The many rows fill the journal several times, so that it is flushed.
long 80 | ask PUT /kv/long/plain --data-binary @-
long 50 | ask PUT '/kv/long/ttl?ttl=4380000h' --data-binary @-
long 1 | ask PUT /kv/long/shortened --data-binary @-
load many/ 400 600
# For `ctl verify`: the rows that no deletion below removes.
grep -v '^many/[13]' rows.tsv >many.tsv
ask PUT /kv/long/shortened -d short
ask POST /delete-range -d '{"prefix":"many/1"}'

printf '\0\377\t\n\\x' | ask PUT /kv/bytes/%00%FF%09%0A --data-binary @-
ask PUT /kv/empty -d ''
txn '{"op":"add","key":"account","by":-5},{"op":"add","key":"txn/account","by":5},{"op":"copy","from":"long/ttl","key":"txn/long"}'

# The second backup adds, changes and deletes keys. The third deletes a range, changes only a TTL, and brings a key back.
for key in changed deleted returned ttl range/{1,2}; do ask PUT "/kv/chain/$key" -d first; done
"$server" ctl backup full
for key in added changed; do ask PUT "/kv/chain/$key" -d second; done
for key in deleted returned; do ask DELETE "/kv/chain/$key"; done
"$server" ctl backup second --since full
ask POST /delete-range -d '{"prefix":"chain/range/"}'
ask PUT '/kv/chain/ttl?ttl=4380000h' -d first
ask PUT /kv/chain/returned -d third
"$server" ctl backup third --since second

# A session whose last write is flushed by the time of the kill, and a scrub that has ended.
ask PUT /kv/session/flushed -H 'Client-Session: 1a 1798000000000002' -d mine
ask PUT /kv/session/flushed -d newer
load filler/ 250 600
ask POST /delete-range -d '{"prefix":"filler/"}'
"$server" ctl verify

# The nodes never restart, so flushed rows are still deferred when they die, and the last writes are only in the journals.
long 60 | ask PUT /kv/long/unflushed --data-binary @-
txn '{"op":"add","key":"account","by":-2},{"op":"add","key":"txn/account","by":2}' -H 'Idempotency-Key: 5e1f'
txn '{"op":"add","key":"account","by":-1},{"op":"add","key":"txn/account","by":1}' -H 'Client-Session: 2b 1798000000000001'
ask POST /delete-range -d '{"prefix":"many/3"}'
ask POST /delete-range -d '{"prefix":"key/5"}'
ask PUT '/kv/ttl/short?ttl=1s' -d gone

# The nodes die amid transactions across shards, and leave their locks behind. Each pair of keys has the sum 0.
for key in {a,z}/{1,2,3,4}; do ask PUT "/kv/$key" -d 0; done
for pair in 1 2 3 4; do
    curl -s --fail-early -H "Authorization: Bearer $MATRIXKV_TOKEN" "http://$MATRIXKV_NODES/txn#[1-9999]" >/dev/null \
        -d '{"then":[{"op":"add","key":"a/'$pair'","by":-1},{"op":"add","key":"z/'$pair'","by":1}]}' &
done
"$server" ctl watch --prefix z/ --count 12
kill -9 "${pids[@]}"
wait 2>/dev/null
pids=()

pack() { tar --sort=name --owner=0 --group=0 --numeric-owner --sparse -c "${@:2}" | gzip -9n >"$out/$1"; }
pack killed.tar.gz 127.13.9.{1,2,3} many.tsv
pack backup.tar.gz full second third many.tsv

# Three members and a store. The first two have flags, and the others variables.
export MATRIXKV_NODES=127.13.8.1:8080
peers=127.13.8.1,127.13.8.2,127.13.8.3
for host in 127.13.8.{1,2,3,4}; do
    mkdir "$host"
    variables="MATRIXKV_HOST=$host MATRIXKV_PEERS=$peers MATRIXKV_DATA=data" flags=
    [[ $host != *.[12] ]] || variables='' flags="--host $host --peers $peers --data data"
    cat >"$host/start" <<END
# Starts this node with the program in the first argument.
cd "\$(dirname "\$0")" || exit
export MATRIXKV_CAPACITY=1GB MATRIXKV_LIMITS_DISK_RESERVE=16KB MATRIXKV_LIMITS_JOURNAL_BYTES_MAX=128KB
export MATRIXKV_LABELS=zone=z${host##*.} MATRIXKV_SHUTDOWN_DELAY=100ms $variables
exec "\$1" --die-with-parent $flags
END
    sh "$host/start" "$server" 2>"$host.log" &
    pids+=($!)
done
ask GET /ready
load key/ 9 1
for key in key/4 key/7; do "$server" ctl split "$key"; done
"$server" ctl config set prefer-leaders '[["zone","z2"]]'
"$server" ctl settled --stores 4 --calm 3 --even 100
long 2 | ask PUT '/kv/long?ttl=4380000h' --data-binary @-
ask DELETE /kv/key/5 -H 'Client-Session: 3c 1798000000000001'
ask PUT /kv/key/5 -d again
kill "${pids[@]}"
for pid in "${pids[@]}"; do wait "$pid"; done
pids=()
pack peers.tar.gz 127.13.8.{1,2,3,4}
