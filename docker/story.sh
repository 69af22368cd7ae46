#!/usr/bin/env bash
# The first story on real containers: up, write on one node, read on the others, stop one, start it, kill one, read
# everything, start it again, let one fail and see it started again, fill a disk, down. Exit status 0 told, 1 it went
# another way, 77 there is no engine to tell it on.
set -euo pipefail
cd "$(dirname "$0")/.."

export COMPOSE_PROJECT_NAME=matrixkv-story
# shellcheck source=docker/cluster.sh
. docker/cluster.sh

# After `docker kill` the engine leaves a container alone, so this kills its process from outside, which takes root.
crash() {
    local pid
    pid=$(inspect "$1" '{{.State.Pid}}')
    [ "$(cat "/proc/$pid/comm")" = matrixkv ] && kill -KILL "$pid"
}
was_restarted() { [ "$(inspect "$1" '{{.RestartCount}}')" -gt 0 ]; }
is_healthy() { [ "$(inspect "$1" '{{.State.Health.Status}}')" = healthy ]; }

up
within 30 "the health check passes" is_healthy node1
[ "$(user_of node1)" = 10001 ] || fail "it runs as another user than 10001"
binary=$(mktemp)
docker cp "$(container node1):/usr/local/bin/matrixkv" "$binary"
sections=$(readelf -SW "$binary")
rm "$binary"
[[ $sections = *.text* && $sections != *.debug_info* ]] || fail "the image carries debug information"

within 20 "a write on node0" writes 8080 k1 v1
for port in 8081 8082 8083; do within 10 "read at $port" reads $port k1 v1; done
for node in node0 node1 node2 node3; do
    within 10 "\`ctl\` in $node asks that node" docker exec "$(container $node)" matrixkv ctl get k1
done

within 30 "the status is healthy" status_has node3 "The cluster is healthy"

"${compose[@]}" stop node3
[ "$(inspect node3 '{{.State.ExitCode}}')" = 0 ] || fail "node3 was asked to stop and did not end in order"
within 10 "node3 refuses" refuses 8083
within 20 "a write while node3 is stopped" writes 8081 k2 v2
for port in 8080 8081 8082; do within 10 "read at $port" reads $port k2 v2; done
"${compose[@]}" start node3
within 60 "node3 is ready again" is_ready 8083
within 10 "node3 reads what was written meanwhile" reads 8083 k2 v2

docker kill -s KILL "$(container node0)" >/dev/null
within 10 "node0 refuses" refuses 8080
within 20 "a write while node0 is dead" writes 8082 k3 v3
for port in 8081 8082 8083; do
    for n in 1 2 3; do within 10 "read k$n at $port" reads $port k$n v$n; done
done
within 30 "the status names node0" status_has node3 "node0, a member of Prophet, does not answer"
docker kill -s KILL "$(container node1)" >/dev/null
within 30 "the status names Prophet's lost majority" status_has node3 "Prophet does not answer: 2 of its 3 members do not answer"
"${compose[@]}" start node0 node1
within 60 "node0 is ready again" is_ready 8080
within 60 "node1 is ready again" is_ready 8081
for n in 1 2 3; do within 10 "read k$n at 8080" reads 8080 k$n v$n; done

if crash node1; then
    within 20 "the engine starts node1 again" was_restarted node1
    within 60 "node1 is ready again" is_ready 8081
    for n in 1 2 3; do within 10 "read k$n at 8081" reads 8081 k$n v$n; done
else
    echo "SKIPPED: a node that fails is started again. Only root on the engine's own machine can kill its process"
fi

"${compose[@]}" stop
"${compose[@]}" start
for port in 8080 8081 8082 8083; do within 60 "after all were stopped, $port is ready" is_ready $port; done
for n in 1 2 3; do within 10 "read k$n at 8083" reads 8083 k$n v$n; done

# node3 gets a small disk, and returns as a new store. Another program fills the disk.
ctl() { docker exec "$(container node0)" matrixkv ctl "$@"; }
ctl drain node3
"${compose[@]}" rm --stop --force node3
ctl remove-store node3
export COMPOSE_FILE=docker-compose.yml:docker/full.yml
"${compose[@]}" up -d node3
within 60 "node3 is ready with an empty disk" is_ready 8083
other=$(mktemp)
truncate -s 450M "$other"
docker cp "$other" "$(container node3):/data/matrixkv/other"
within 30 "the status names the full disk" status_has node0 "takes no writes: only the reserve of its disk is left"
within 20 "a write while a disk is full" writes 8083 k4 v4
truncate -s 0 "$other"
docker cp "$other" "$(container node3):/data/matrixkv/other"
rm "$other"
within 60 "the status is healthy again" status_has node0 "The cluster is healthy"
for n in 1 2 3 4; do within 10 "read k$n at 8083" reads 8083 k$n v$n; done
"${compose[@]}" down -v
echo "the container story is told"
