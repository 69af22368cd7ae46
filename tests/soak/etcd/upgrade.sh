#!/usr/bin/env bash
# Three nodes are upgraded one by one from a release that serves etcd's API, rolled back, and upgraded for good, while etcdctl writes,
# watches and renews a lease, and an HTTP client writes. No acknowledged write, event or lease may be lost. ../upgrade.sh runs it.
# Needs jq too.
#   tests/soak/etcd/upgrade.sh OLD_SERVER
set -euo pipefail
old=$(realpath "$1")
cd "$(dirname "$0")/../../.."
. tests/soak/etcd/common.sh
. tests/support/writer.sh
trap 'kill_writer; cleanup' EXIT
new=$binary
export ETCDCTL_ENDPOINTS=$endpoints ETCDCTL_COMMAND_TIMEOUT=10s MATRIXKV_HOLD_UPGRADE=true
all_ctl() { ctl "$(http 0),$(http 1),$(http 2)" "$@"; }

# Prints the revision and the key of each acknowledged put. No put is repeated, so that revision must stay the key's.
put_steadily() {
    local number=0 end=$((SECONDS + WRITER_SECONDS_MAX)) answer
    until [ -e "$work/stop" ] || [ $SECONDS -gt $end ]; do
        number=$((number + 1))
        if answer=$(etcdctl put "put/$number" "put/$number" -w json); then
            echo "$(jq .header.revision <<<"$answer") put/$number"
        fi
        sleep 0.05
    done
}
puts() { wc -l <"$work/acknowledged"; }
has_puts() { [ "$(puts)" -ge "$1" ]; }

# roll BINARY stop|kill_hard: restarts each node with it. Puts must be acknowledged while the node is away, and afterwards.
roll() {
    local node
    for node in "${nodes[@]}"; do
        within 60 "node$node can stop" all_ctl status --can-stop "node$node"
        "$2" "$node"
        within 60 "puts succeed without node$node" has_puts $(($(puts) + 5))
        binary=$1 start "$node"
        within 60 "node$node has rejoined with $1" ctl "$(http "$node")" health --ready --strict
        within 60 "node$node serves the keyspace" env ETCDCTL_ENDPOINTS="$(etcd_addr "$node")" etcdctl get leased
        within 60 "puts succeed with node$node" has_puts $(($(puts) + 5))
    done
}

binary=$old start_all
within 60 "the release serves etcd's API" etcdctl get leased
# The upgrade takes longer than this TTL, so the key stays only if the renewals work.
lease=$(etcdctl lease grant 20 | cut -d ' ' -f 2)
etcdctl put leased value --lease "$lease" >/dev/null
etcdctl lease keep-alive "$lease" >"$work/lease.out" 2>&1 &
pids[10]=$!
etcdctl watch --prefix put/ --rev 1 -w json >"$work/events" 2>"$work/watch.out" &
pids[11]=$!
: >"$work/acknowledged"
put_steadily >>"$work/acknowledged" 2>"$work/puts.out" &
pids[12]=$!
begin_writer "$(http 0)" "$(http 1)" "$(http 2)"
within 60 "the release has a history" has_puts 20

roll "$new" stop
roll "$old" stop
roll "$new" kill_hard
# Prophet learns the builds from heartbeats, and the kills may have left it without a leader.
shows_new_builds() { all_ctl -o json upgrade | jq -e '."newest-version" as $newest | all(.nodes[]; .build == $newest)'; }
within 60 "all nodes are known to run the new build" shows_new_builds
all_ctl upgrade --finish || fail "the upgrade does not become final"
within 60 "puts succeed after the upgrade" has_puts $(($(puts) + 20))
touch "$work/stop"
wait "${pids[12]}"
unset 'pids[12]'

# The revision and the key of each row that has its own key as its value.
rows='select(.key == .value) | "\(.mod_revision) \(.key | @base64d)"'
stored() { etcdctl get --prefix put/ --sort-by MODIFY -w json "$@" | jq -r ".kvs[] | $rows"; }
for node in "${nodes[@]}"; do
    ETCDCTL_ENDPOINTS=$(etcd_addr "$node") stored >"$work/stored"
    lost=$(comm -23 <(sort "$work/acknowledged") <(sort "$work/stored"))
    [ -z "$lost" ] || fail "node$node lacks acknowledged puts: $lost"
done
# A put whose answer was lost may be stored too, and the watcher must then have it.
has_all_events() { jq -r ".Events[]?.kv | $rows" "$work/events" | cmp - "$work/stored"; }
within 30 "the watcher has each of $(wc -l <"$work/stored") puts once, in order" has_all_events
read -r revision _ < <(sed -n 10p "$work/stored")
[ "$(stored --rev "$revision")" = "$(head -n 10 "$work/stored")" ] || fail "the history from before the upgrade has changed"
[ "$(etcdctl get leased --print-value-only)" = value ] || fail "the lease has expired"
etcdctl lease revoke "$lease" >/dev/null
[ -z "$(etcdctl get leased)" ] || fail "the lease does not own its key any more"
judge_writer all_ctl scan --all
say "$(puts) puts of etcdctl were acknowledged, and none is lost"
