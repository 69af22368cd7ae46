#!/usr/bin/env bash
# The chores of docs/containers.md on docker/secure, beside a client that must see no error: a fourth node, a replaced
# member, new tokens, a rolling restart. Then a drill in a copy, the loss of all nodes, and a restore of the latest point,
# which is encrypted. Exit status 77: no engine answers, or age is missing.
#   BIN=FILE   the program that the image wraps (default: target/release/matrixkv)
set -euo pipefail
cd "$(dirname "$0")/.."
command -v age-keygen >/dev/null || { echo "skipped: there is no age" && exit 77; }
# shellcheck source=docker/secure/compose.sh
. docker/secure/compose.sh
# This file comes second, since both have a function `fail`.
# shellcheck source=docker/single.sh
. docker/single.sh
bin=$(realpath "${BIN:-target/release/matrixkv}")
export IMAGE=$prefix
unset COMPOSE_PROJECT_NAME COMPOSE_PROFILES BACKUP_RECIPIENTS
BINARY=$bin docker/build.sh >/dev/null || fail "the image"
mkdir "$work/secure"
cp docker/secure/*.{sh,yml} "$work/secure"
cd "$work/secure"
clean_up() {
    jobs -p | xargs -r kill
    for setup in "$work"/{drill,secure}; do
        if cd "$setup" && grep -q ^COMPOSE_PROJECT_NAME= .env; then compose --profile node3 down -v -t 1; fi
    done
    docker volume ls -q --filter "label=com.docker.compose.project=${project:-$prefix}" | xargs -r docker volume rm
    docker rmi "$IMAGE"
    remove_labelled
} >/dev/null 2>&1
trap 'clean_up || true' EXIT
ctl() { compose run --rm -T ctl "$@" 2>>"$work/ctl.log"; }
must() { ctl "$@" || fail "ctl $*: $(tail -n 5 "$work/ctl.log")"; }
# Compose before version 2 cannot recreate a container on newer engines.
restart() { compose rm -sf "$1" && compose up -d "$1"; }
app() {
    "$bin" ctl --node 127.0.0.1:8080,127.0.0.1:8081,127.0.0.1:8082,127.0.0.1:8083 --token file:secrets/app/token \
        --ca secrets/app/ca.crt "$@"
}

! ./setup.sh 2>"$work/refusal" || fail "the setup succeeds without recipients"
grep -q BACKUP_RECIPIENTS "$work/refusal" || fail "the refusal does not name the variable: $(cat "$work/refusal")"
[ ! -e secrets ] || fail "the setup has begun without recipients"
for identity in first spare; do age-keygen -o "$work/$identity.txt" 2>/dev/null; done
echo "BACKUP_RECIPIENTS=$(age-keygen -y "$work/first.txt"),$(age-keygen -y "$work/spare.txt")" >.env
./setup.sh || fail "the setup"
./secret.sh user app --write app/
[ "$(stat -c %a secrets secrets/cluster.secret | paste -s -d ' ')" = "700 644" ] || fail "the modes of the secret"
before=$(cat .env secrets/{admin,backup}/token)
./setup.sh || fail "the repeated setup"
[ "$(cat .env secrets/{admin,backup}/token)" = "$before" ] || fail "the repeated setup has changed the project or a token"
project=$(sed -n 's/^COMPOSE_PROJECT_NAME=//p' .env)
say "three nodes with TLS and users"

write_all_the_time() {
    for row in $(seq 10000); do
        [ ! -e "$work/enough" ] || return 0
        printf 'app/%s\tvalue\n' "$row" | tee -a "$work/written" >"$work/row"
        app load "$work/row" >"$work/client.log" 2>&1 || return 1
        # The pause only limits the load.
        sleep 0.2
    done
}
write_all_the_time &
writer=$!
# This client runs through all chores with the files of its start, and holds its lock until the file is there.
app lock app/leader --ttl 30s -- bash -c "until [ -e '$work/enough' ]; do sleep 1; done" &
holder=$!

echo COMPOSE_PROFILES=node3 >>.env
compose up -d node3
must settled --stores 4 --calm 0
say "a fourth node"

compose kill node1
compose rm -f node1
advises() { [[ $(ctl status) == *"$1"* ]]; }
within 30 "the status advises a drain" advises "matrixkv ctl drain"
must drain node1
must remove-store node1
must prophet remove node1
within 30 "the status names the third member" advises "restart node3"
sed -i '/^  node1:/,/volumes:/d; /depends_on:/s/ node1,//' compose.yml
echo PEERS=node0,node2,node3 >>.env
restart node3
has_three_members() { [ "$(ctl prophet | grep -c 'voter\|leader')" = 3 ]; }
within 60 "Prophet has three members" has_three_members
must settled --stores 3 --calm 0
say "a dead member is replaced"

for user in app admin backup; do ./secret.sh token "$user"; done
./secret.sh client backup
echo MATRIXKV_HOLD_UPGRADE=true >>.env
before=$(compose ps -q node0 node2 node3)
./restart.sh || fail "the rolling restart"
! compose ps -q node0 node2 node3 | grep -F "$before" || fail "a node was not restarted"
[[ $(docker inspect "$(compose ps -q node0)") = *MATRIXKV_HOLD_UPGRADE=true* ]] || fail "a setting in .env does not reach the nodes"
# No setting is left with which a later `up` would restart several members at once.
before=$(compose ps -q node0 node2 node3)
compose up -d node0 node2 node3
[ "$(compose ps -q node0 node2 node3)" = "$before" ] || fail "\`up\` has restarted a node"
say "new tokens, and a rolling restart"

touch "$work/enough"
wait "$writer" || fail "the client has seen an error: $(cat "$work/client.log")"
wait "$holder" || fail "the lock was lost"
say "the client has written $(wc -l <"$work/written") rows without an error"

compose stop node3
before=$(compose ps -q node0 node2)
echo 'services: { node3: { command: [--no-such-flag] } }' >broken.yml
! WAIT=5 COMPOSE_FILE=compose.yml:broken.yml ./restart.sh || fail "a node that cannot start was not noticed"
[ "$(compose ps -q node0 node2)" = "$before" ] || fail "a second member was stopped"
say "a rolling restart stops no second member"

# notices_backup TEXT VARIABLE...: with these variables restart.sh restarts the nodes, and then fails with that text.
notices_backup() {
    ! env "${@:2}" ./restart.sh 2>"$work/refusal" || fail "a backup without points was not noticed with ${*:2}"
    grep -q "THE BACKUP DOES NOT WORK: $1" "$work/refusal" || fail "another failure with ${*:2}: $(cat "$work/refusal")"
}
notices_backup "its container keeps exiting" BACKUP_RECIPIENTS=age1misspelt
# No node listens in the backup's own container, and the command keeps trying for a minute.
echo 'services: { backup: { environment: { MATRIXKV_NODES: localhost } } }' >cut-off.yml
notices_backup "no new points" WAIT=45 COMPOSE_FILE=compose.yml:cut-off.yml
./restart.sh || fail "the rolling restart after failed ones"
say "a rolling restart fails if the backup exits, or runs without points"

node0=$(docker inspect -f '{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}' "$(compose ps -q node0)")
curl -sf "http://$node0:9464/metrics" | grep '^matrixkv_peer_round_trip_seconds{peer="node3"}' || fail "the metrics"
has_point_after() { [ "$(ctl -o json status | jq '."last-point"')" -gt "$1" ]; }
within 120 "the backup has a point after the last write" has_point_after $((EPOCHSECONDS + 1))

began=$EPOCHREALTIME
compose down
events=$(docker events --since "$began" --until "$EPOCHREALTIME" --filter "label=com.docker.compose.project=$project" \
    --filter event=kill --filter event=die --format '{{.Action}} {{index .Actor.Attributes "com.docker.compose.service"}}')
before_backup=${events%die backup*}
[[ $before_backup != *"kill node0"* ]] || fail "\`down\` has stopped a member before the backup had its last point: $events"
[ -z "$(docker ps -aq --filter "label=com.docker.compose.project=$project")" ] || fail "\`down\` has left a container"
cp -a . "$work/drill"
(cd "$work/drill" && ./setup.sh && compose down -v -t 1) || fail "the drill"
compose up -d
must settled --stores 3 --calm 0
has_all_rows() { [ "$(app scan --prefix app/ --all | grep -c 'value$')" = "$(wc -l <"$work/written")" ]; }
has_all_rows || fail "rows are missing after the drill"
say "all nodes keep their data through \`down\`, and through \`down -v\` in a copy"

# The backup does not have this token.
./secret.sh token admin
compose rm -sf node0 node2 node3 backup
docker volume rm "$project"_node{0,2,3}
echo MATRIXKV_AWAIT_RESTORE=true >>.env
./setup.sh || fail "the setup after the loss of all volumes"
! ctl restore /data/matrixkv/nightly --at latest || fail "the backup opens without an identity"
must restore /data/matrixkv/nightly --at latest --identity /dev/stdin <"$work/spare.txt"
has_all_rows || fail "rows are missing"
must user list
within 120 "the backup goes on after the restore" has_point_after $((EPOCHSECONDS + 1))
say "the latest point is restored with an identity, and has the users"
