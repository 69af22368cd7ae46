#!/usr/bin/env bash
# Uses the console of a running cluster in a real browser: it says that all is well, shows a written key and a split, and names a
# node that was killed, without an error in the browser. Its charts count the requests of other nodes, and its list of shards reads
# as `ctl` does, in a wide and a narrow window. Its view of a prefix follows the keys, and stays small. After the death of Prophet's
# leader, a fresh page from another node has the event, the missing replicas, and the gap in the charts.
# Needs a built `matrixkv`. Status 77 where there is no `chromedriver`.
#   PICTURE=FILE   keeps a picture of the page after the first kill
set -euo pipefail
cd "$(dirname "$0")/../.."
. tests/support/webdriver.sh
. tests/support/nodes.sh
checks=tests/soak/console.js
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

# The page comes from node0, and only node1 gets requests.
curl -s --fail-early --rate 10/s "http://$(http 1)/kv/k[1-10000]" >/dev/null &
requests=$!
counts_other_node() { [[ $(text "#legend") =~ all\ nodes\ [1-9].*node0\ 0/s.*node1\ [1-9][0-9]*/s,\ p99 ]]; }
within 20 "the charts count the requests of another node" counts_other_node
expect_none "headings stand over their columns" "headingFaults()"
kill $requests
# The key and the value have 1,152 bytes, which is halfway between 1.12 and 1.13 KiB.
ctl "$all" set z "$(printf '%01151d' 0)"
within 10 "a shard has its exact size" shows "#shards tbody tr:last-child" "[m, ) 1.12 KiB"
ctl "$all" split $'a\tb'
lists_as_ctl() { finds_none "listFaults(text)" "$(ctl "$all" shards)"; }
within 20 "ranges and replicas read as in ctl" lists_as_ctl
nodes_read_as_ctl() {
    local card
    card=$(ctl "$all" stores | awk -F' *[|] *' '$3 == "node1" { print $3 " (store-" $2 ")\n" $7 " replicas, leads " $8 "\n" $9 " free" }')
    [ -n "$card" ] && shows "#nodes" "$card"
}
within 20 "names and free space read as in ctl" nodes_read_as_ctl

ctl "$all" set live/old 1
type "#prefix" live/
click "button[name=watch]"
within 10 "the view of a prefix has its keys" shows "#watched" "live/old 1"
ctl "$all" set lively outside
ctl "$all" set live/short $'<b>a\033' --ttl 1s
within 10 "a value stays text" shows "#changes" 'live/short is set to <b>a\u{1b}'
within 10 "an expiry shows" shows "#changes" "live/short has expired"
within 10 "the expired key is gone" shows "#watched" "Keys: 1"
if shows "#changes" outside; then fail "a key outside of the prefix shows"; fi
awk 'BEGIN { for (n = 0; n < 500; n++) printf "live/%03d\t%01000d\n", n, n }' | ctl "$all" load -
within 10 "the view has the first of many keys" shows "#watched" "The first 50 keys"
ctl "$all" delete --prefix live/4
within 10 "the deletion of a range shows" shows "#changes" "the keys in [live/4, live/5) are deleted"
expect_none "the view stays small" "watchFaults()"

for width in 360 1100; do
    window $width
    expect_none "the charts have axes, and the page fits" "[...chartFaults(), ...widthFaults($width)]"
done

kill_hard 2
within 30 "the lost node is named" shows "#problems" "node2 (store-"
shows "#verdict" "not healthy" || fail "the console calls it healthy"
if shows "#problems" "\`"; then fail "a problem has backticks"; fi
shows "#nodes" "node2" || fail "the lost node is not among the nodes"
within 10 "the charts say that it is not counted" shows "#legend" "node2 does not answer"
[ -z "${PICTURE:-}" ] || driver GET "$session/screenshot" | base64 -d >"$PICTURE"
errors=$(driver POST "$session/se/log" '{"type": "browser"}')
[ "$errors" = "[]" ] || fail "errors in the browser: $errors"
if shows "#nodes .away" "replicas"; then fail "the lost node has old figures"; fi
expect_none "rates and percentiles are right" "arithmeticFaults()"
for width in 360 1100; do
    window $width
    expect_none "5,000 shards can be paged, searched and sorted" "manyShardsFaults($width)"
done
kill -STOP "${pids[0]}"
within 10 "the page notices that its node is frozen" shows "#away" "is unknown"
kill -CONT "${pids[0]}"
within 20 "the page goes on with its node" shows "#link" "live from"
kill_hard 0
within 10 "the page says that its own node is away" shows "#away" "is unknown"
expect_none "the page links to the other nodes" \
    "expect('links', [...document.querySelectorAll('#away a')].map(link => link.host), ['$(http 1)', '$(http 2)', '$(http 3)'])"
within 10 "the view of a prefix says so too" shows "#watch-state" "trying again"
start 0
within 30 "the view goes on, and names its gap" shows "#changes" "changes may be missing"

start 2
within 60 "the cluster is whole again" ctl "$all" status
leader=$(curl -s "http://$(http 3)/prophet" | jq -r '.leader as $id | .members[] | select(.id == $id) | .name')
ctl "$(http "${leader#node}")" split q
has_command() { ctl "$(http 3)" timeline | grep 'split at "q"'; }
within 20 "the leader's command is copied" has_command
kill_hard "${leader#node}"
visit "http://$(http 3)/ui/"
within 20 "a fresh page marks the missing replicas" shows "#shards s" "$leader?"
within 30 "the timeline has the death, the election and the dead leader's command" finds_none "timelineFaults(text)" "$leader"
within 30 "the dead node's lines end, and the others go on" finds_none "gapFaults(text, false)" "$leader"
start "${leader#node}"
within 60 "its lines go on behind a gap" finds_none "gapFaults(text, true)" "$leader"
click "#nodes li:first-child button"
within 20 "a node's view has version and uptime" shows "#node" $'version\n'"$(curl -s "http://$(http 0)/version" | jq -r .version)"$'\nuptime'
expect_none "the view charts only its node" "expect('lines', [...new Set(texts('#cpu-chart path'))], ['node0'])"
