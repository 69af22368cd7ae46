# Sourced by the scripts beside it: the cluster of docker-compose.yml, gone with its volumes when the script ends. The compose project
# and its files are what COMPOSE_PROJECT_NAME and COMPOSE_FILE say. Leaves with status 77 where no engine answers.
#   SKIP_BUILD=1   use the image that is there
timeout 20 docker info >/dev/null 2>&1 || { echo "skipped: no docker engine answers"; exit 77; }
if docker compose version >/dev/null 2>&1; then
    compose=(docker compose)
elif command -v docker-compose >/dev/null; then
    compose=(docker-compose)
else
    echo "skipped: there is no docker compose"
    exit 77
fi
echo "engine $(docker version -f '{{.Server.Version}}'), ${compose[*]} $("${compose[@]}" version --short)"

cleanup() { timeout 90 "${compose[@]}" down -v --remove-orphans >/dev/null 2>&1 || true; }
trap cleanup EXIT
trap 'exit 1' INT TERM
cleanup

mapfile -t ports < <(seq "${FIRST_PORT:-8080}" $((${FIRST_PORT:-8080} + 3)))
fail() {
    echo "FAILED: $*"
    for port in "${ports[@]}"; do
        for path in /ready /shards; do echo "$port $path: $(ask "$port" "$path" || true)"; done
    done
    "${compose[@]}" ps || true
    "${compose[@]}" logs --tail 20 || true
    exit 1
}
say() { echo "ok: $*"; }
. tests/support/within.sh

ask() { curl -s -m 8 "http://127.0.0.1:$1$2" "${@:3}"; }
is_ready() { ask "$1" /ready -f; }
has_three_voters() { [ "$(ask "${ports[0]}" /shards | grep -o '"learner":false' | wc -l)" -eq 3 ]; }
container() { "${compose[@]}" ps -a -q "$1"; }
inspect() { docker inspect -f "$2" "$(container "$1")"; }
user_of() { docker top "$(container "$1")" -o pid,uid,comm | awk '$3 == "matrixkv" { print $2; exit }'; }
# `ctl status` in that container names it.
status_has() {
    local said
    said=$(docker exec "$(container "$1")" matrixkv ctl status) || true
    [[ $said = *"$2"* ]]
}
writes() { [ "$(ask "$1" /set -d "{\"key\":\"$2\",\"value\":\"$3\"}")" = "{\"key\":\"$2\",\"error\":\"\"}" ]; }
reads() { [ "$(ask "$1" "/get?key=$2")" = "{\"key\":\"$2\",\"value\":\"$3\",\"error\":\"\",\"found\":true}" ]; }
# curl exits with 7 if the port is closed.
refuses() {
    local status=0
    ask "$1" /health || status=$?
    [ $status -eq 7 ]
}

# Builds the image, starts four nodes and waits until they serve.
up() {
    local port
    for port in "${ports[@]}"; do
        if (exec 3<>"/dev/tcp/127.0.0.1/$port") 2>/dev/null; then
            echo "FAILED: port $port is in use (by \`matrixkv demo\`, or a cluster that is up?); ${ports[*]} are needed"
            exit 1
        fi
    done
    [ -n "${SKIP_BUILD:-}" ] || bash docker/build.sh
    "${compose[@]}" up -d
    for port in "${ports[@]}"; do within 60 "the node at $port is ready" is_ready "$port"; done
    within 60 "the first shard has three voters" has_three_voters
}
