#!/usr/bin/env bash
# The tutorial on real containers, with files of the shape that its readers bring: host names as bound addresses, no
# [security], data under /tmp, and folders of the host that Docker creates for root. node2 keeps its data in such a
# folder. Exit status 0 passed, 1 failed, 77 there is no engine.
#   FIRST_PORT=N   the first of the four published ports (default 8080)
set -euo pipefail
cd "$(dirname "$0")/.."

folder=$(mktemp -d)
export COMPOSE_PROJECT_NAME=matrixkv-tutorial COMPOSE_FILE=$folder/compose.yml

# config NUMBER DIR-DATA
config() {
    local name=node$1 join=
    printf '%s\n' "addr-raft = '$name:8081'" "addr-client = '$name:8082'" "dir-data = '$2'" "raft.max-entry-bytes = '200MB'"
    if [ "$1" = 3 ]; then
        echo "prophet = { name = 'node3', external-etcd = [$(printf "'http://node%s:8084', " 0 1 2)] }"
        return
    fi
    [ "$1" = 0 ] || join=http://node$(($1 - 1)):8085
    cat <<TOML
replication.max-peer-down-time = '15s'
[prophet]
prophet-node = true
name = '$name'
rpc-addr = '$name:8083'
schedule.max-container-down-time = '10s'
replication.max-replicas = 3
embed-etcd.join = '$join'
embed-etcd.client-urls = 'http://0.0.0.0:8084'
embed-etcd.peer-urls = 'http://0.0.0.0:8085'
embed-etcd.advertise-client-urls = 'http://$name:8084'
embed-etcd.advertise-peer-urls = 'http://$name:8085'
TOML
}

echo services: >"$COMPOSE_FILE"
data=(/tmp/matrixkv /tmp/matrixkv /data/matrixkv /tmp/matrixkv)
for n in 0 1 2 3; do
    config $n "${data[n]}" >"$folder/node$n.toml"
    chmod 644 "$folder/node$n.toml"
    cat >>"$COMPOSE_FILE" <<YAML
  node$n:
    image: ${IMAGE:-matrixkv}
    command: [--addr=node$n:8080, --cfg=/etc/cube.toml, --shard-capacity=1024]
    ports: ["127.0.0.1:$((${FIRST_PORT:-8080} + n)):8080"]
    volumes: ["./node$n.toml:/etc/cube.toml", "./host/node$n:/data/matrixkv"]
YAML
done

# shellcheck source=docker/cluster.sh
. docker/cluster.sh
# Only root can remove the files of a node.
trap 'cleanup; rm -rf "$folder" 2>/dev/null || echo "$folder is left"' EXIT

answers() { [[ $(ask "${@:2}") = "$1"* ]]; }
has_logged() { [[ $("${compose[@]}" logs "$1") = *"$2"* ]]; }
# shards PORT FILTER: the filter of jq holds for the list of shards.
shards() { ask "$1" /shards | jq -e ".shards | $2"; }
local_shards() { ask "$1" '/shards?local=true' | jq -c '[.shards[]?."shard-id"] | sort'; }
# The node has exactly the replicas that the cluster lists for it.
has_only_its_replicas() {
    local listed
    listed=$(shards "${ports[0]}" "map(select(any(.replicas[]; .\"store-id\" == $store)).\"shard-id\") | sort" | jq -c .)
    [ "$(local_shards "$1")" = "$listed" ]
}
has_replicas() { local_shards "$1" | jq -e 'length > 0'; }
three_voters='all(.replicas | length == 3 and all(.learner == false))'

[ -n "${SKIP_BUILD:-}" ] || make docker
SKIP_BUILD=1 up
for node in node0 node1 node2 node3; do
    has_logged $node "has no credentials" || fail "$node does not say that it has no credentials"
    [ "$(user_of $node)" = 10001 ] || fail "$node runs as another user than 10001"
done
has_logged node0 'keeps its data in "/data/matrixkv"' || fail "node0 does not use its volume"
! has_logged node0 "will not outlive" || fail "node0 warns of a folder of the host"

for port in "${ports[@]}"; do
    within 20 "set at $port" writes "$port" k1 "v$port"
    for other in "${ports[@]}"; do within 10 "get at $other" reads "$other" k1 "v$port"; done
    within 20 "delete at $port" answers '{"key":"k1","error":""}' "$port" /delete -d '{"key":"k1"}'
    within 10 "the key is gone" answers '{"key":"k1","value":"","error":""' "${ports[0]}" '/get?key=k1'
done

within 20 "a short write" writes "${ports[0]}" k1 v1
long=$(printf 'x%.0s' {1..1100})
for n in 2 3 4 5 6; do within 20 "a write of more than 1,024 bytes" writes "${ports[1]}" "k$n" "$long"; done
within 60 "shards have split" shards "${ports[2]}" "length > 4 and $three_voters"
within 120 "node3 has replicas" has_replicas "${ports[3]}"
store=$(ask "${ports[3]}" '/shards?local=true' | jq '."store-id"')

"${compose[@]}" stop node3
within 10 "node3 refuses" refuses "${ports[3]}"
within 20 "the others go on" writes "${ports[1]}" k7 v7
within 120 "its replicas are rebuilt elsewhere" shards "${ports[0]}" "$three_voters and all(.replicas[].\"store-id\" != $store)"
"${compose[@]}" start node3
within 60 "node3 reads what was written meanwhile" reads "${ports[3]}" k7 v7
within 120 "its old replicas have destroyed themselves" has_only_its_replicas "${ports[3]}"

docker exec "$(container node0)" matrixkv ctl config set max-replicas 4
within 120 "Prophet adds replicas" shards "${ports[0]}" 'all(.replicas | length == 4)'
docker exec "$(container node0)" matrixkv ctl config set max-replicas 3
within 120 "Prophet removes replicas" shards "${ports[0]}" "$three_voters"

store=$(ask "${ports[2]}" '/shards?local=true' | jq '."store-id"')
"${compose[@]}" rm --stop --force node2
"${compose[@]}" up -d node2
within 60 "a new container of node2 is the same store" answers "{\"store-id\":$store," "${ports[2]}" '/shards?local=true'
within 60 "it reads" reads "${ports[2]}" k1 v1

"${compose[@]}" down
"${compose[@]}" up -d
within 60 "the keys outlive their containers" reads "${ports[3]}" k7 v7
echo "the tutorial works"
