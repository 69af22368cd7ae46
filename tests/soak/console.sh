#!/usr/bin/env bash
# Uses the console of a running cluster in a real browser: it says that all is well, shows a written key and a split, and names a
# node that was killed, without an error in the browser. Its charts count the requests of other nodes, and its list of shards reads
# as `ctl` does, in a wide and a narrow window. Its view of a prefix follows the keys, and stays small. After the death of Prophet's
# leader, a fresh page from another node has the event, the missing replicas, and the gap in the charts. Each view has a link, the
# overview fits one screen, only health is red or green, and the browser of keys shows markup as text.
# Needs a built `matrixkv`. Status 77 where there is no `chromedriver`.
#   PICTURE=FILE   keeps a picture of the page after the first kill
set -euo pipefail
cd "$(dirname "$0")/../.."
. tests/support/webdriver.sh
. tests/support/nodes.sh
checks=tests/soak/console.js
serves_etcd=true
start_all
start_driver
open_browser "http://$(http 0)/ui/"

within 60 "all is well" shows "#verdict" "The cluster is healthy"
within 60 "all cards are green, and no line has a colour of health" finds_none "colourFaults(text)"
view keys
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
view nodes
counts_other_node() { [[ $(text "#legend") =~ all\ nodes\ [1-9].*node0\ 0/s.*node1\ [1-9][0-9]*/s,\ p99 ]]; }
within 20 "the charts count the requests of another node" counts_other_node
expect_none "headings stand over their columns" "headingFaults('#top')"
kill $requests
curl -s --fail-early --rate 10/s -X PUT -d v "http://$(http 0)/kv/k1#[1-10000]" >/dev/null &
requests=$!
counts_writes() { [[ $(text "#kinds-figure figcaption") =~ node0:\ reads\ 0\ writes\ [1-9] ]]; }
within 20 "the charts tell writes from reads" counts_writes
kill $requests
view shards
# The key and the value have 1,152 bytes, which is halfway between 1.12 and 1.13 KiB.
ctl "$all" set z "$(printf '%01151d' 0)"
within 10 "a shard has its exact size" shows "#shards tbody tr:last-child" "[m, ) 1.12 KiB"
ctl "$all" split $'a\tb'
lists_as_ctl() { finds_none "listFaults(text)" "$(ctl "$all" shards)"; }
within 20 "ranges and replicas read as in ctl" lists_as_ctl
nodes_read_as_ctl() {
    local card
    card=$(ctl "$all" stores | awk -F' *[|] *' '$3 == "node1" { print $3 " (store-" $2 ")\n" $7 " replicas, leads " $8 "\n" $9 " free" }')
    # The second line of a card is its health.
    [ -n "$card" ] && [[ $(text "#nodes li:nth-child(2)" | sed 2d) = "$card"* ]]
}
view nodes
within 20 "names and free space read as in ctl" nodes_read_as_ctl

markup='<img src=x onerror=alert(1)>'
ctl "$all" set "tree/$markup" "$markup"
ctl "$all" set "tree/<b>&#%41?:leaf" 1
curl -sf -X PUT -d binary "http://$(http 0)/kv/tree/%FF%0A" >/dev/null
awk 'BEGIN { for (n = 0; n < 3000; n++) printf "tree/large/%04d\t1\ntree/m%02d\t1\n", n, n % 30 }' | sort -u | ctl "$all" load -
view keys
within 10 "the browser has the folders at the top" shows "#entries" $'k1\ntree/\nz'
click "#entries .folder a"
within 10 "a large folder is one entry, and markup stays text" shows "#entries" $'<b>&#%41?:\n'"$markup"$'\nlarge/\nm00'
click "#entries li:nth-child(2) a"
within 10 "a key shows its value" shows "#opened-value" "$markup"
expect_none "no key has become an element" "expect('elements', all('main img, #entries b').length, 0)"
click "#entries li:first-child a"
within 10 "a folder with the characters of a URL opens" shows "#entries" leaf
driver POST "$session/back" '{}' >/dev/null
within 10 "the browser's history leads back" shows "#entries" large/
click "#entry-pages a"
within 10 "the next page has the rest" finds_none "expect('entries', texts('#entries a').join(' '), text)" "$(echo m{22..29}) \\xff\\x0a"
click "#entries li:last-child a"
within 10 "a key that is not UTF-8 opens" shows "#opened-value" binary
driver POST "$session/refresh" '{}' >/dev/null
within 10 "its link opens it in a fresh page" shows "#opened-value" binary
expect_none "the form does not offer another key for it" "expect('key', document.getElementById('key').value, '')"
visit "http://$(http 0)/ui/#tree/m07"
within 10 "a link of an earlier release shows its key" shows "#opened" $'tree/m07\n1 B'
curl -sf "http://$(etcd_addr 0)/v3/kv/put" -d '{"key": "YQ=="}' >/dev/null
within 20 "a keyspace shows" shows "#keyspaces" default
expect_none "its headings stand apart, over their columns" "headingFaults('#etcd')"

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

for width in 360 400 1440; do
    window $width 800
    for name in nodes shards keys events ""; do
        view "$name"
        expect_none "the view \"$name\" fits, and its charts have axes" "[...chartFaults(text), ...widthFaults($width)]" "$name"
    done
done

kill_hard 2
within 30 "the lost node is named" shows "#problems" "node2 (store-"
shows "#verdict" "not healthy" || fail "the console calls it healthy"
if shows "#problems" "\`"; then fail "a problem has backticks"; fi
within 60 "only the lost node is red" finds_none "colourFaults(text)" node2
expect_none "the overview fits one screen" "screenFaults()"
window 400 300
expect_none "no problem is cut off, and all views count the same leaders" "incidentFaults()"
window 1440 800
within 10 "the charts say that it is not counted" shows "#legend" "node2 does not answer"
[ -z "${PICTURE:-}" ] || driver GET "$session/screenshot" | base64 -d >"$PICTURE"
errors=$(driver POST "$session/se/log" '{"type": "browser"}')
[ "$errors" = "[]" ] || fail "errors in the browser: $errors"
if shows "#nodes .bad" "replicas"; then fail "the lost node has old figures"; fi
expect_none "rates and percentiles are right" "arithmeticFaults()"
expect_none "a flood of moves leaves a death in sight" "floodFaults()"
view shards
for width in 400 1440; do
    window $width
    expect_none "5,000 shards can be paged, searched, sorted and filtered" "manyShardsFaults($width)"
done
view keys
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
visit "http://$(http 3)/ui/#/shards"
within 20 "a fresh page marks the missing replicas" shows "#shards s" "$leader?"
visit "http://$(http 3)/ui/#/events?kind=all"
within 30 "the timeline has the death, the election and the dead leader's command" finds_none "timelineFaults(text)" "$leader"
view nodes
within 30 "the dead node's lines end, and the others go on" finds_none "gapFaults(text, false)" "$leader"
start "${leader#node}"
within 60 "its lines go on behind a gap" finds_none "gapFaults(text, true)" "$leader"
click "#nodes li:first-child a"
within 20 "a node's view has version and uptime" shows "#node" $'version\n'"$(curl -s "http://$(http 0)/version" | jq -r .version)"$'\nuptime'
expect_none "the view charts only its node" "expect('lines', [...new Set(texts('#cpu-chart path'))], ['node0'])"
