#!/usr/bin/env bash
# Makes killed.tar.gz, the folders of three nodes after `kill -9`, and backup.tar.gz, a backup of the same cluster.
#   tests/stored/format11/make.sh SERVER_OF_28b82ad
# Versions differ from run to run, so record the answers in killed.txt again afterwards; see CONTRIBUTING.md.
set -euo pipefail
server=$(realpath "$1")
out=$(realpath "$(dirname "$0")")
folder=$(mktemp -d)
pids=()
trap 'kill -9 "${pids[@]}" 2>/dev/null || true; rm -rf "$folder"' EXIT
cd "$folder"
export MATRIXKV_NODES=127.11.9.1:8080 MATRIXKV_TOKEN=token-of-root

for host in 127.11.9.{1,2,3}; do
    join=http://127.11.9.1:2380
    [ "$host" != 127.11.9.1 ] || join=
    mkdir "$host"
    cat >"$host/cube.toml" <<END
addr-raft = "$host:20001"
addr-client = "$host:20002"
dir-data = "data"
capacity = "1GB"

# Small files, for a small archive.
[limits]
disk-reserve = "16KB"
journal-bytes-max = "256KB"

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
    pids=()
    for host in 127.11.9.{1,2,3}; do
        (cd "$host" && exec "$server" --addr "$host:8080" 2>"../$host.log") &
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

start_nodes
user root '"role":"admin"'
user reader '"role":"client","read":["key/"]'
"$server" ctl config set shard-capacity 3MB
for number in $(seq -w 150); do printf 'key/%s\tvalue %s\n' "$number" "$number"; done >rows.tsv
"$server" ctl load rows.tsv
"$server" ctl split key/075
"$server" ctl split key/125
printf '\0\377\t\n\\x' | ask PUT /kv/bytes/%00%FF%09%0A --data-binary @-
seq 8000 | ask PUT /kv/long --data-binary @-
ask PUT /kv/empty -d ''
ask PUT /kv/deleted -d 1
ask DELETE /kv/deleted
for value in 1 2 3; do ask PUT /kv/rewritten -d "$value"; done
ask PUT '/kv/ttl/long?ttl=4380000h' -d '500 years'
"$server" ctl settled --stores 3 --calm 3 --even 100
"$server" ctl backup backup

# A restart puts all that into the data files. The writes after it are only in the journals when the nodes die.
kill "${pids[@]}"
wait
start_nodes
ask PUT /kv/once -H 'Idempotency-Key: 5e1f' -d first
ask PUT /kv/once -d second
ask PUT /kv/unflushed -d acknowledged
ask PUT '/kv/ttl/short?ttl=1s' -d gone
kill -9 "${pids[@]}"
wait 2>/dev/null

pack() { tar --sort=name --owner=0 --group=0 --numeric-owner --sparse -c "${@:2}" | gzip -9n >"$out/$1"; }
pack killed.tar.gz 127.11.9.{1,2,3}
pack backup.tar.gz backup
