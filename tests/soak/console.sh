#!/usr/bin/env bash
# Uses the console of a running cluster in a real browser: it says that all is well, shows a written key and a split, and names a
# node that was killed, without an error in the browser. Needs a built `matrixkv`. Status 77 where there is no `chromedriver`.
#   PICTURE=FILE   keeps a picture of the last page
set -euo pipefail
cd "$(dirname "$0")/../.."
. tests/support/webdriver.sh
. tests/support/nodes.sh
start_all
start_driver
open_browser "http://$(http 0)/ui/"

within 60 "all is well" shows "#verdict" "The cluster is healthy"
type "#key" k1
type "#value" "a written value"
click "button[name=set]"
within 10 "a key is written" shows "#answer" "k1 is written"
click "button[name=get]"
within 10 "a written key appears" shows "#answer" "a written value"
ctl "$all" split m
shows_split() { click "button[name=where]" && shows "#answer" "from the first key to m,"; }
within 20 "the split shows" shows_split
kill_hard 2
within 30 "the lost node is named" shows "#problems" "node2 (store-"
shows "#verdict" "not healthy" || fail "the console calls it healthy"
shows "#nodes" "node2" || fail "the lost node is not among the nodes"
[ -z "${PICTURE:-}" ] || driver GET "$session/screenshot" | base64 -d >"$PICTURE"
errors=$(driver POST "$session/se/log" '{"type": "browser"}')
[ "$errors" = "[]" ] || fail "errors in the browser: $errors"
if shows "#nodes .away" "replicas"; then fail "the lost node has old figures"; fi
kill_hard 0
within 10 "the page says that its own node is away" shows "#away" "is unknown"
