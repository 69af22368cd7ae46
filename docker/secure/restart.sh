#!/usr/bin/env bash
# Recreates the nodes of compose.yml one at a time, with the present image and settings, and then the backup. A
# node stops only if the cluster can do without it, and the next one only after it has rejoined. The script succeeds only
# when the new backup makes points.
#   WAIT=SECONDS   how long to wait for each of these steps before failing (default 1800)
set -euo pipefail
cd "$(dirname "$0")"
# shellcheck source=docker/secure/compose.sh
. ./compose.sh
check_settings

# ask ARGUMENT...: has the exit status of `ctl`, and leaves its output in `answer`.
ask() { answer=$(compose run --rm -T ctl "$@" 2>&1); }
has_container() { [ -n "$(compose ps -a -q "$1" 2>/dev/null)" ]; }
# Compose before version 2 cannot recreate a container on newer engines.
recreate() { compose rm -sf "$1" && compose up -d --no-deps "$1"; }

# wait_until WHAT COMMAND...
wait_until() {
    local began=$SECONDS
    echo "waiting until $1"
    until "${@:2}"; do
        [ $((SECONDS - began)) -lt "$timeout" ] || fail "no further node is stopped, after $timeout s of waiting until $1:
$answer"
        sleep 2
    done
}

# Sets `next` to the place of a node in `nodes` that can stop. While a node is down, as after a bad image, it is the only one.
choose() {
    for next in "${!nodes[@]}"; do
        if ask status --can-stop "${nodes[next]}"; then return; fi
    done
    return 1
}

[ -f secrets/cluster.secret ] || fail "secrets/cluster.secret is missing; run ./setup.sh first"
ask --help || fail "the image does not run: $answer"
nodes=()
while read -r node; do
    if has_container "$node"; then nodes+=("$node"); fi
done < <(sed -n 's/^  \(node[0-9][0-9]*\):.*/\1/p' compose.yml | sort -u)
[ ${#nodes[@]} -gt 0 ] || fail "no node has a container; ./setup.sh starts them"

while [ ${#nodes[@]} -gt 0 ]; do
    wait_until "one of ${nodes[*]} can stop" choose
    node=${nodes[next]}
    unset 'nodes[next]'
    recreate "$node" || fail "$node has not started; run \`docker compose up -d $node\`, and then this script again"
    wait_until "$node has rejoined" ask --node "$node" health --ready --strict
done
recreate backup || fail "all nodes are restarted, but the backup has not started"
await_backup
echo "all nodes are restarted"
