#!/usr/bin/env bash
# Schemathesis makes valid and invalid requests from /openapi.json, sends them to a node of this script's own, and compares the answers with
# the description. Needs the release binary, jq, and Python with venv.
#   EXAMPLES=N   random requests for each route (default 100)
set -euo pipefail
cd "$(dirname "$0")/../.."
tools=$PWD/target/schemathesis config=$PWD/tests/soak/schemathesis.toml
python3 -m venv "$tools"
"$tools/bin/pip" install --quiet --disable-pip-version-check schemathesis==4.32.5

. tests/support/nodes.sh
nodes=(0)
start_all
cd "$work"
token=$(ctl "$(http 0)" -o json user add root --role admin | jq -r .token)

fuzz() {
    no_proxy=127.0.0.1 "$tools/bin/schemathesis" --config-file "$config" run "http://$(http 0)/openapi.json" \
        --header "Authorization: Bearer $token" --max-examples "${EXAMPLES:-100}" "$@"
}
# The console's events have no end. A change of the users comes last, since it may replace the token of this script.
fuzz --exclude-operation-id consoleEvents --exclude-operation-id changeUser || fail "the node differs from its description"
ctl "$(http 0)" --token "$token" set after fuzzing || fail "the node serves no more"
fuzz --include-operation-id changeUser || fail "the node differs from its description"

stop 0
! grep -q panicked node0.log || fail "the node has panicked"
