#!/usr/bin/env bash
# The images with a plain `docker run`: one node serves without any file or variable, with and without capabilities, and
# the simulator runs a seed and checks its history. Exit status 77: no engine answers.
#   SKIP_BUILD=1   use the images that are there
set -euo pipefail
cd "$(dirname "$0")/.."
# shellcheck source=docker/single.sh
. docker/single.sh
[ -n "${SKIP_BUILD:-}" ] || make docker docker-sim

node=$prefix-node volume=$prefix-data
published() { docker port "$node" "$1" | head -n 1; }
is_healthy() { [ "$(docker inspect -f '{{.State.Health.Status}}' "$node")" = healthy ]; }
writes() { curl -fsS -m 8 -X PUT -d "$2" "http://$(published 8080)/kv/$1"; }
reads() { [ "$(curl -fsS -m 8 "http://$(published 8080)/kv/$1")" = "$2" ]; }
speaks_redis() {
    local address answer
    address=$(published 6379)
    exec 3<>"/dev/tcp/${address%:*}/${address#*:}"
    printf 'PING\r\n' >&3
    read -r -t 8 answer <&3
    [[ $answer = +PONG* ]]
}
# serves USER OPTION...: a node with these options of `docker run` serves as that user, and stops in order.
serves() {
    local user=$1
    shift
    docker run -d --label "$prefix" --name "$node" -p 127.0.0.1::8080 -p 127.0.0.1::6379 "$@" matrixkv >/dev/null
    within 60 "with '$*' the health check passes" is_healthy
    within 20 "it writes" writes "k$user" v
    within 20 "it speaks the Redis protocol" speaks_redis
    [ "$(docker top "$node" -o pid,uid,comm | awk '$3 == "matrixkv" { print $2; exit }')" = "$user" ] || fail "not the user $user"
}
remove() {
    docker stop "$node" >/dev/null
    [ "$(docker inspect -f '{{.State.ExitCode}}' "$node")" = 0 ] || fail "it did not stop in order"
    docker rm -v "$node" >/dev/null
}
names_anonymous_volume() { [[ $(docker exec "$node" matrixkv ctl status) = *"NOTICE: the data folder"* ]]; }

serves 10001
[[ $(docker logs "$node" 2>&1) = *"has no credentials"* ]] || fail "it does not say that it has no credentials"
within 30 "the status warns of the anonymous volume" names_anonymous_volume
remove
serves 10001 --cap-drop ALL
remove
serves 0 --cap-drop ALL --security-opt no-new-privileges
remove

# Each container has another id and so another host name, and must take the volume over all the same.
docker volume create --label "$prefix" "$volume" >/dev/null
serves 10001 -v "$volume:/data/matrixkv"
within 20 "a write to keep" writes kept 1
! names_anonymous_volume || fail "the status warns of a named volume"
remove
for options in "--cap-drop ALL" "--cap-drop ALL --security-opt no-new-privileges --user 10001:10001 --read-only"; do
    read -ra words <<<"$options"
    serves 10001 -v "$volume:/data/matrixkv" "${words[@]}"
    within 20 "it has the data of its volume" reads kept 1
    remove
done

simulator() { docker run --rm --label "$prefix" --user "$(id -u)" -v "$work:/work" matrixkv-sim "$@"; }
simulator run --seed 1 --seconds 20 --history history.jsonl
simulator check history.jsonl
echo "the images serve"
