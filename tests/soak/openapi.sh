#!/usr/bin/env bash
# Schemathesis makes valid and invalid requests from /openapi.json, sends them to a node of this script's own, and compares the answers with
# the description. Needs the release binary, jq, and Python with venv.
#   EXAMPLES=N   random requests for each route (default 100)
set -euo pipefail
cd "$(dirname "$0")/../.."
binary=$(realpath "${MATRIXKV:-target/release/matrixkv}")
tools=$PWD/target/schemathesis config=$PWD/tests/soak/schemathesis.toml
python3 -m venv "$tools"
"$tools/bin/pip" install --quiet --disable-pip-version-check schemathesis==4.32.5

work=$(mktemp -d)
cleanup() {
    [ -z "${node:-}" ] || kill -9 "$node" 2>/dev/null || true
    wait 2>/dev/null || true
    rm -rf "$work"
}
trap cleanup EXIT
fail() {
    echo "FAILED: $*"
    tail -n 8 "$work/log"
    exit 1
}
say() { echo "$*"; }
. tests/support/within.sh
cd "$work"

# A loopback address that no other process has.
host=127.$((RANDOM % 100 + 100)).$((RANDOM % 250 + 1)).1
cat >node.toml <<END
addr-raft = "$host:20001"
addr-client = "$host:20002"
dir-data = "$work/data"
[prophet]
rpc-addr = "$host:10001"
prophet-node = true
founding-wait = "200ms"
[prophet.embed-etcd]
client-urls = "http://$host:2379"
peer-urls = "http://$host:2380"
END
"$binary" --addr="$host:8080" --cfg=node.toml >log 2>&1 &
node=$!
ctl() { "$binary" ctl --node "$host:8080" "$@"; }
within 20 "the node is ready" ctl health --ready
kill -0 "$node" || fail "another process has the address $host"
token=$(ctl -o json user add root --role admin | jq -r .token)

fuzz() {
    no_proxy=$host "$tools/bin/schemathesis" --config-file "$config" run "http://$host:8080/openapi.json" \
        --header "Authorization: Bearer $token" --max-examples "${EXAMPLES:-100}" "$@"
}
# The console's events have no end. A change of the users comes last, since it may replace the token of this script.
fuzz --exclude-operation-id consoleEvents --exclude-operation-id changeUser || fail "the node differs from its description"
ctl --token "$token" set after fuzzing || fail "the node serves no more"
fuzz --include-operation-id changeUser || fail "the node differs from its description"

kill -TERM "$node"
wait "$node" || fail "the node does not shut down gracefully"
node=
! grep -q panicked log || fail "the node has panicked"
