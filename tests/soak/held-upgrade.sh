#!/usr/bin/env bash
# An upgrade from the last release is held open, used, rolled back node by node, done again and finished, while a client
# writes and a continuous backup runs.
#   tests/soak/held-upgrade.sh [OLD_SERVER]
#   ACCESS=MODES     runs once for each of these words, in a network namespace:
#     certificates   both builds have the certificates of `matrixkv cert`
#     secret         this build has a secret that wraps their CA instead
#     users          the nodes have users, private addresses and `trusted-networks`
set -euo pipefail
cd "$(dirname "$0")/../.."
release=39e3a0cc access=${2:-open}
git cat-file -e "$release^{commit}" 2>/dev/null || { echo "this checkout lacks the release $release"; exit 77; }
# shellcheck source=tests/support/nodes.sh
. tests/support/nodes.sh
write_unicode_pairs
# shellcheck source=tests/support/writer.sh
. tests/support/writer.sh
trap 'kill_writer; cleanup' EXIT
new=$binary old=${1:-}
if [ -z "$old" ]; then
    mkdir "$work/release"
    git archive "$release" | tar -x -C "$work/release"
    (cd "$work/release" && cargo build --quiet --bin matrixkv --target-dir target)
    old=$work/release/target/debug/matrixkv
fi
if [ -n "${ACCESS:-}" ]; then
    unshare -rn ip link set lo up || { echo "this needs ip and a network namespace"; exit 77; }
    for access in $ACCESS; do ACCESS='' unshare -rn bash tests/soak/held-upgrade.sh "$old" "$access"; done
    exit
fi
[ "$access" = open ] || ip link set lo up
scheme=http curl_options=()
case $access in
    open) ;;
    certificates | secret)
        use_certificates admin
        cat "$certs/ca.crt" "$certs/ca.key" >"$work/secret"
        scheme=https curl_options=(--cacert "$certs/ca.crt" --cert "$certs/admin.crt" --key "$certs/admin.key")
        ;;
    users)
        network=10.0.0 node_limits=$'[security]\ntrusted-networks = ["10.0.0.0/24"]'
        ip address add $network.1/24 dev lo
        ;;
    *) fail "ACCESS has the unknown mode $access" ;;
esac
# The writer calls this function too.
curl() { command curl "${curl_options[@]}" "${@/#http:/$scheme:}"; }
all_ctl() { ctl "$all" "$@"; }
# follow BINARY: starts the continuous backup with it, or restarts it. The number 100 belongs to no node.
follow() {
    [ -z "${pids[100]:-}" ] || kill_hard 100
    launch 100 "$1" ctl "${ctl_options[@]}" --node "$all" backup "$work/series" --follow
}
has_point_after() { [ "$("$new" ctl -o json backups "$work/series" | jq '.periods[-1].to | fromdate')" -gt "$1" ]; }
await_point() { within 90 "the backup has a new point" has_point_after $((EPOCHSECONDS + 1)); }
# roll BINARY: restarts the nodes with it, as the upgrade guide says, and then the backup.
roll() {
    # `start` sees these in place of the global ones.
    if [ "$access" = secret ] && [ "$1" = "$new" ]; then local node_limits='' node_arguments=(--secret "$work/secret"); fi
    for node in "${nodes[@]}"; do
        within 60 "node$node can stop" all_ctl status --can-stop "node$node"
        stop "$node"
        binary=$1 start "$node"
        within 60 "node$node is ready with $1" is_ready "$node"
        all_ctl settled --calm 0 --wait 120
        await_point
        if [ "$access" != open ] && command curl -fsk "$scheme://$(http "$node")/kv/k1"; then fail "node$node admits a stranger"; fi
    done
    follow "$1"
}
is_final() { grep -q 'no older build opens this data folder' "$work/node$1.log"; }
has_holders() { [ "$(all_ctl upgrade | grep -cw yes)" -eq "$1" ]; }
# use ROUND: asks for what new builds store in new ways: long values, transactions, retries, splits and TTLs.
use() {
    head -n 2000 "$work/pairs" | sed "s/^/$1/" | all_ctl load -
    head -c 2000000 /dev/zero | tr '\0' x | curl -fsS -X PUT --data-binary @- "http://$(http 1)/kv/long-$1?ttl=1h"
    all_ctl split "$1"
    curl -fsS -H "Idempotency-Key: $1" "http://$(http 2)/txn" \
        -d '{"then":[{"op":"add","key":"a-count","by":1},{"op":"add","key":"z-count","by":1}]}'
    all_ctl backup "$work/$1" "${@:2}"
}

export MATRIXKV_HOLD_UPGRADE=true
binary=$old start_all
if [ "$access" = users ]; then
    MATRIXKV_TOKEN=$("$old" ctl --node "$all" -o json user add admin --role admin | jq -r .token)
    export MATRIXKV_TOKEN
    curl_options=(-H "Authorization: Bearer $MATRIXKV_TOKEN")
fi
follow "$old"
IFS=, read -ra addresses <<<"$all"
begin_writer "${addresses[@]}"
use before
roll "$new"
within 60 "all nodes hold the upgrade" has_holders 4
use held --since "$work/before"
# Without the hold, the next heartbeats of the stores would make the upgrade final. They come every few seconds.
for _ in $(seq 30); do
    has_holders 4 || fail "the hold has ended"
    sleep 1
done
for node in "${nodes[@]}"; do ! is_final "$node" || fail "node$node has raised its folder"; done

roll "$old"
use back

roll "$new"
all_ctl upgrade --finish
for node in "${nodes[@]}"; do within 60 "node$node has raised its folder" is_final "$node"; done
use final --since "$work/held"
judge_writer all_ctl scan --all
[ "$(all_ctl get a-count)$(all_ctl get z-count)" = 44 ] || fail "a transaction is lost"
for round in before held back final; do
    [ "$(curl -fsS "http://$(http 3)/kv/long-$round" | wc -c)" -eq 2000000 ] || fail "the long value of '$round' is lost"
    [ "$(grep -c "^$round" "$work/writer.found")" -eq 2000 ] || fail "rows of '$round' are lost"
done
all_ctl backup "$work/final" --verify
await_point
all_ctl restore "$work/series" --at latest --prefix k --to-prefix restored/k
sed 's|^|restored/|' "$work/writer.rows" | all_ctl verify - || fail "the continuous backup lacks writes"
say "the upgrade was held, rolled back and finished ($access)"
