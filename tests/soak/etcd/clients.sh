#!/usr/bin/env bash
# Three nodes import a real etcd. Then `etcdctl lock`, `etcdctl elect` and a Python client use them, while each is killed in turn.
# Needs jq too.
set -euo pipefail
cd "$(dirname "$0")/../../.."
. tests/soak/etcd/common.sh
install_python "${AETCD[@]}"
start_real_etcd
start_all

export ETCDCTL_ENDPOINTS=$real ETCDCTL_COMMAND_TIMEOUT=30s
lease=$(etcdctl lease grant 600 | cut -d ' ' -f 2)
for key in plain plain gone; do etcdctl put $key "$RANDOM"; done
etcdctl put leased value --lease "$lease"
etcdctl del gone
contents() { etcdctl get '' --prefix -w json | jq '[.header.revision, .kvs]'; }
contents >"$work/contents"
ctl "$(http 0)" etcd import --from "http://$real" || fail "the import"
kill_hard 8
ETCDCTL_ENDPOINTS=$endpoints
contents | diff "$work/contents" - || fail "the import has changed keys or revisions"
etcdctl lease revoke "$lease"
[ "$(etcdctl get '' --prefix --keys-only)" = plain ] || fail "the imported lease does not own its key"

etcdctl endpoint health
etcdctl endpoint status -w table
[ "$(etcdctl member list | wc -l)" -eq 3 ] || fail "the members are not the three nodes"

# Two holders of the lock at once would both want the folder. etcdctl fails if its node dies before an answer, and its lease then expires.
take_turns() {
    local end=$((SECONDS + 300))
    until [ -e "$work/stop" ] || [ $SECONDS -gt $end ]; do
        # shellcheck disable=SC2016 # The inner shell expands these.
        timeout -s KILL 60 etcdctl lock --ttl 10 turns -- sh -c \
            'mkdir "$0/held" || touch "$0/overlap"; echo "$ETCD_LOCK_REV" >>"$0/turns"; sleep 0.1; rmdir "$0/held"' "$work" || sleep 0.1
    done
}
has_turns() { [ "$(wc -l <"$work/turns")" -ge "$1" ]; }
: >"$work/turns"
for worker in 10 11 12; do
    take_turns >>"$work/lock.log" 2>&1 &
    pids[worker]=$!
done

# campaign PROCESS NAME
campaign() {
    etcdctl elect chief "$2" >"$work/$2.out" 2>&1 &
    pids[$1]=$!
}
campaign 13 first
within 30 "the first candidate is elected" grep -x first "$work/first.out"
campaign 14 second
has_candidates() { [ "$(etcdctl get --prefix chief/ --keys-only | grep -c .)" -eq 2 ]; }
within 30 "the second candidate waits" has_candidates

use_clients() {
    within 90 "the lock has changed hands ten times" has_turns $(($(wc -l <"$work/turns") + 10))
    timeout 120 python -B tests/soak/etcd/python_client.py "$1" || fail "the Python client"
}
use_clients "$(etcd_addr 0)"
for node in "${nodes[@]}"; do while_killed "$node" use_clients "$(etcd_addr $(((node + 1) % 3)))"; done
touch "$work/stop"
for worker in 10 11 12; do wait "${pids[worker]}" && unset "pids[worker]"; done
[ ! -e "$work/overlap" ] || fail "two processes held the lock at once"
sort -ncu "$work/turns" || fail "the revisions of the lock's holders do not rise"

! grep -x second "$work/second.out" || fail "the second candidate was elected beside the first"
stop 13
within 30 "the second candidate is elected after the first has resigned" grep -x second "$work/second.out"
stop 14
stop_all
