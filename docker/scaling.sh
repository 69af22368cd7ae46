#!/usr/bin/env bash
# docker/compose.yml under a client that retries: three nodes from variables alone are scaled to five and back, each
# restarts with a new address, and one loses its volume. The client must see no error, and lose nothing.
# Exit status 77: no engine answers.
set -euo pipefail
cd "$(dirname "$0")/.."
# A copy, since the steps write the file .env beside it.
folder=$(mktemp -d)
cp docker/compose.yml "$folder"
export COMPOSE_PROJECT_NAME=matrixkv-scaling COMPOSE_FILE=$folder/compose.yml
# shellcheck source=docker/cluster.sh
. docker/cluster.sh
# shellcheck source=docker/single.sh
. docker/single.sh
# shellcheck source=tests/support/writer.sh
. tests/support/writer.sh
trap 'kill_writer; remove_labelled; COMPOSE_PROFILES=node3,node4 cleanup; rm -r "$folder"' EXIT
fail() {
    echo "FAILED: $*"
    "${compose[@]}" logs --tail 15
    exit 1
}

ctl() { docker exec "$(container "${asked:-node0}")" matrixkv ctl "$@"; }
settle() { ctl settled --calm 2 --wait 180; }
address_of() { inspect "$1" '{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}'; }
has_stores() { [ "$(ctl stores | grep -cw up)" -eq "$1" ]; }
# names_master HOST PORT: the Redis port at this address names itself to clients of Sentinel.
names_master() (
    exec 3<>"/dev/tcp/$1/$2"
    printf 'SENTINEL get-master-addr-by-name matrixkv\r\nQUIT\r\n' >&3
    [ "$(timeout 8 tr -d '\r' <&3 | sed -n '3p; 5p' | paste -s -d :)" = "$1:$2" ]
)

[ -n "${SKIP_BUILD:-}" ] || bash docker/build.sh
cd "$folder"
echo MATRIXKV_HOLD_UPGRADE=true >.env
# The founder is the last to start, and the client begins before there is a cluster.
"${compose[@]}" up -d node2 node1
begin_writer 127.0.0.1:8080 127.0.0.1:8081 127.0.0.1:8082
"${compose[@]}" up -d
within 60 "three stores are up" has_stores 3
within 60 "the cluster is replicated" is_ready 8080
for node in 0 1 2; do
    within 60 "Sentinel on node$node names its published port" names_master 127.0.0.1 $((6379 + node))
done
for key in k1 k3 k5 k7; do ctl split $key; done
settle

[[ $(inspect node0 '{{.Config.Env}}') = *MATRIXKV_HOLD_UPGRADE=true* ]] || fail "a setting in .env does not reach the nodes"
echo COMPOSE_PROFILES=node3,node4 >>.env
"${compose[@]}" up -d
within 60 "five stores are up" has_stores 5
settle
for store in node3 node4; do
    ctl drain $store
    ctl remove-store $store
done
# Docker restarts the container of a removed store, which must stay out.
was_restarted() { [ "$(inspect "$1" '{{.RestartCount}}')" -gt 1 ]; }
within 120 "a removed store has exited twice" was_restarted node4
has_stores 3 || fail "a removed store has joined again"
"${compose[@]}" rm -sf node3 node4
docker volume rm "$COMPOSE_PROJECT_NAME"_node{3,4}
settle

sed -i s/,node4// .env
"${compose[@]}" up -d
within 60 "a new store is up" has_stores 4
settle

for node in node0 node1 node2; do
    old=$(address_of $node) network=$(inspect $node '{{.HostConfig.NetworkMode}}')
    within 60 "$node can stop" ctl status --can-stop $node
    "${compose[@]}" stop $node
    # Strangers take each free address up to the old one.
    for _ in 1 2 3 4 5; do
        stranger=$(docker run -d --label "$prefix" --network "$network" matrixkv)
        [ "$(docker inspect -f '{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}' "$stranger")" != "$old" ] || break
    done
    "${compose[@]}" start $node
    [ "$(address_of $node)" != "$old" ] || fail "$node has kept its address"
    within 60 "$node is ready at its new address" is_ready "808${node#node}"
    settle
done

"${compose[@]}" kill node0
"${compose[@]}" rm -f node0
docker volume rm "${COMPOSE_PROJECT_NAME}_node0"
"${compose[@]}" up -d
within 120 "the founder is ready with an empty volume" is_ready 8080
asked=node1 settle
[ "$(ctl prophet -o json | grep -o '"voter":true' | wc -l)" -eq 3 ] || fail "Prophet lacks a member"

judge_writer ctl scan --all

for commands in "stop start" "down up -d"; do
    read -ra words <<<"$commands"
    "${compose[@]}" "${words[0]}"
    [ -z "$(docker ps -q --filter "label=com.docker.compose.project=$COMPOSE_PROJECT_NAME")" ] || fail "${words[0]} has left a node"
    "${compose[@]}" "${words[@]:1}"
    within 120 "node3 is back after $commands" docker exec "$(container node3)" matrixkv ctl health --ready --strict
done
echo "the cluster is scaled without an error"
