#!/usr/bin/env bash
# Makes data of cluster version 16 and data format 14: killed.tar.gz, the folders of three nodes after `kill -9`,
# and backup.tar.gz, a chain of two backups of the same cluster. Both have two keyspaces of etcd's API.
#   tests/stored/version16/make.sh SERVER_OF_2b8eb62b
# Versions differ from run to run, so record the answers in killed.txt again afterwards; see CONTRIBUTING.md.
set -euo pipefail
server=$(realpath "$1")
out=$(realpath "$(dirname "$0")")
folder=$(mktemp -d)
pids=()
trap 'kill -9 "${pids[@]}" 2>/dev/null || true; rm -rf "$folder"' EXIT
cd "$folder"
export MATRIXKV_NODES=127.16.9.1:18080 MATRIXKV_TOKEN=token-of-root

for host in 127.16.9.{1,2,3}; do
    mkdir "$host"
    cat >"$host/cube.toml" <<END
host = "$host"
peers = ["127.16.9.1", "127.16.9.2", "127.16.9.3"]
dir-data = "data"
capacity = "1GB"

# Small files, for a small archive.
[limits]
disk-reserve = "16KB"
journal-bytes-max = "128KB"

# The history must be there however old the archive is.
[etcd]
addr = "$host:2479"
auto-compaction-retention = "0s"
lease-checkpoints = true
END
    (cd "$host" && exec "$server" --addr "$host:18080" 2>"../$host.log") &
    pids+=($!)
done

send() { curl -sS --fail --retry 30 --retry-delay 1 --retry-all-errors -o /dev/null "$@"; }

# ask METHOD PATH [OPTIONS OF CURL]
ask() { send -H "Authorization: Bearer $MATRIXKV_TOKEN" -X "$1" "${@:3}" "http://$MATRIXKV_NODES$2"; }

# user NAME FURTHER_FIELDS
user() {
    hash=$(printf 'token-of-%s' "$1" | sha256sum | cut -d ' ' -f 1)
    ask POST /users -d "{\"command\":\"put\",\"name\":\"$1\",\"token-sha256\":\"$hash\",$2}"
}

# etcd PATH BODY: a call of the JSON gateway, with the headers in `login`.
login=()
etcd() { send "${login[@]}" -d "$2" "http://127.16.9.1:2479/v3/$1"; }

# b64 TEXT: as a JSON string in base64. The text may have the escapes of printf.
b64() { printf '"%s"' "$(printf '%b' "$1" | base64 -w 0)"; }

# put KEY VALUE [LEASE]
put() { etcd kv/put "{\"key\":$(b64 "$1"),\"value\":$(b64 "$2"),\"lease\":${3:-0}}"; }

ask GET /ready
"$server" ctl config set merge-after 2h
"$server" ctl config set split-load 0
"$server" ctl settled --stores 3 --calm 3 --even 100

# The keyspace `default` is written before there are users, and then inherited.
put inherited first
put inherited second
user root '"role":"admin"'
user heir '"role":"client","write":["heir/"]'
user shop '"role":"client","write":["shop/"]'
user reader '"role":"client","read":["shop/"],"keyspace":"shop"'
user saver '"role":"client","backup":true'

# The user `rotated` has a second token, and rights that have changed since it was added.
user rotated '"role":"client","read":["batch/"]'
"$server" ctl user grant rotated --read shop/
"$server" ctl user revoke rotated --read batch/
hash=$(printf 'second-token-of-rotated' | sha256sum | cut -d ' ' -f 1)
ask POST /users -d "{\"command\":\"rotate\",\"name\":\"rotated\",\"token-sha256\":\"$hash\",\"keep-old\":\"8760h\"}"

# Each folder must have the users, or its node would refuse them until its first heartbeat.
for host in 127.16.9.{1,2,3}; do
    send -H 'Authorization: Bearer second-token-of-rotated' "http://$host:18080/scan?prefix=shop/"
done
"$server" ctl etcd give heir
token=$(curl -sS --fail --retry 30 --retry-all-errors -d '{"name":"shop","password":"token-of-shop"}' \
    http://127.16.9.1:2479/v3/auth/authenticate | jq -r .token)
login=(-H "Authorization: $token")

# The revisions 2 to 4, of which the first is compacted.
for value in first second third; do put history $value; done
etcd kv/compaction '{"revision":3}'

# One lease owns a key for three years. Another one is revoked with its key.
for lease in 7 8; do etcd lease/grant "{\"ID\":$lease,\"TTL\":100000000}"; done
put leased stays 7
put revoked goes 8
etcd lease/revoke '{"ID":8}'

put 'bytes/\x00\xff' '\x00\xff\n'
put empty ''
put long "$(seq 1000)"
for number in $(seq -w 40); do put "many/$number" "$number"; done
etcd kv/deleterange "{\"key\":$(b64 many/20),\"range_end\":$(b64 many/30)}"

# The keyspace has several shards. These boundaries lie in its current keys, and in its log at revision 32.
reserved=$(printf '\\xff%.0s' {1..17})
for row in kmany/10 'l\x00\x00\x00\x00\x00\x00\x00\x20'; do
    ask POST /presplit -d "{\"key-base64\":$(b64 "${reserved}sshop\\x00$row")}"
done

# Ordinary keys on two shards: a batch, a transaction whose results are kept for its retry, and a lock.
"$server" ctl split m
ask POST /batch --data-binary '{"op":"set","key":"batch/session","value":"mine","client-session":"1a 1798000000000001"}
{"op":"set","key-base64":"YmF0Y2gv/w==","value-base64":"AP8=","ttl":"4380000h"}'
ask PUT /kv/batch/session -d newer
ask POST /txn -H 'Client-Session: 2b 1798000000000001' \
    -d '{"then":[{"op":"add","key":"account","by":-1},{"op":"add","key":"txn/account","by":1}]}'
ask PUT /kv/shop/once -H 'Idempotency-Key: once' -d first
ask PUT /kv/shop/once -d second
# shellcheck disable=SC2016 # The command kills its own `ctl`, so the lock stays.
"$server" ctl lock locks/held --ttl 4380000h -- sh -c 'kill -9 $PPID' || true

"$server" ctl backup full
put second/added 'after the full backup'
etcd kv/deleterange "{\"key\":$(b64 many/40)}"
"$server" ctl backup second --since full

# These writes fill the journals several times, so that the rows above are flushed.
for number in $(seq 250); do printf 'filler/%s\t%600s\n' "$number" "$number"; done | "$server" ctl load -
ask POST /delete-range -d '{"prefix":"filler/"}'

# The last revision is only in the journals, and has two keys.
etcd kv/txn "{\"success\":[{\"request_put\":{\"key\":$(b64 unflushed/1),\"value\":$(b64 one)}},
    {\"request_put\":{\"key\":$(b64 unflushed/2),\"value\":$(b64 two)}}]}"
kill -9 "${pids[@]}"
wait 2>/dev/null
pids=()

pack() { tar --sort=name --owner=0 --group=0 --numeric-owner --sparse -c "${@:2}" | gzip -9n >"$out/$1"; }
pack killed.tar.gz 127.16.9.{1,2,3}
pack backup.tar.gz full second
