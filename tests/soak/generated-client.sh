#!/usr/bin/env bash
# The newest openapi-python-client makes a client from /openapi.json without a warning, and that client calls every route of a cluster.
# Needs a built `matrixkv`, curl, and Python with venv.
set -euo pipefail
cd "$(dirname "$0")/../.."
tools=$PWD/target/generated-client
python3 -m venv "$tools"
"$tools/bin/pip" install --quiet --disable-pip-version-check --upgrade openapi-python-client
. tests/support/nodes.sh
nodes=(0 1 2)
start_all

curl -sf -o "$work/openapi.json" "http://$(http 0)/openapi.json"
# The setting is the one that the manual gives.
grep -oE 'content_type_overrides: \{[^}]*\}' docs/reference/http.md >"$work/generator.yaml"
PATH=$tools/bin:$PATH openapi-python-client generate --path "$work/openapi.json" --meta none --output-path "$work/generated" \
    --config "$work/generator.yaml" --fail-on-warning || fail "the generator leaves out a part of the description"
PYTHONPATH=$work "$tools/bin/python" tests/soak/clients/generated_calls.py "http://$(http 0)" || fail "the generated client fails"
stop_all
