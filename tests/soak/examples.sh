#!/usr/bin/env bash
# Runs the programs of docs/api.md, docs/reference/http-clients.md and docs/transactions.md against a node. Needs the release binary, curl, and the
# packages python3, nodejs, default-jdk-headless and golang-go.
set -euo pipefail
cd "$(dirname "$0")/../.."
. tests/support/nodes.sh
start_all

# program LANGUAGE PAGE: prints the first program in that language, for a node of this script.
program() {
    awk -v fence="\`\`\`$1" '$0 == fence && !seen { inside = seen = 1; next } /^```/ { inside = 0 } inside' "$2" |
        sed "s/localhost:8080/$(http 1)/"
}

# run LANGUAGE FILE COMMAND...: the first program in that language, which must print 200 and leave its second value.
run() {
    local language=$1 file=$work/$2
    shift 2
    program "$language" docs/reference/http-clients.md >"$file"
    [ "$("$@" "$file")" = 200 ] || fail "the program in $language"
    [ "$(curl -s "$(http 2)/kv/greeting")" = "hello again" ] || fail "what the program in $language wrote"
    curl -s -X DELETE "$(http 2)/kv/greeting" >/dev/null
    echo "the program in $language works"
}

# The commands for curl, with the version that the counter has here.
curl -sf -X PUT "$(http 1)/kv/counter" -d 4 >/dev/null
tag=$(curl -si "$(http 1)/kv/counter" | sed -n 's/^etag: \(".*"\).*/\1/p')
grep '^curl ' docs/api.md | sed "s/^curl/curl -sf/; s/localhost:8080/$(http 1)/; s/\"17\"/$tag/" | bash -e >/dev/null || fail "a command for curl"
[ "$(curl -s "$(http 2)/kv/counter" "$(http 2)/kv/order")" = 5paid ] || fail "what the commands for curl wrote"

# The keys of these transactions are in several shards.
ctl "$all" split p >/dev/null || fail "the split"
grep '^curl ' docs/transactions.md | sed "s/^curl/curl -sf/; s/localhost:8080/$(http 1)/" | bash -e >/dev/null || fail "the transaction for curl"
[ "$(curl -s "$(http 2)/kv/order/7" "$(http 2)/kv/sold")" = paid1 ] || fail "what the transaction for curl wrote"

run python greeting.py python3
run javascript greeting.mjs node
run java Greeting.java java
run go greeting.go go run
