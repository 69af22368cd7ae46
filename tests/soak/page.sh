#!/usr/bin/env bash
# Looks at the page of a run in a real browser: everything that the run had is on it, a click shows what was clicked, it needs
# nothing beside itself, and 100,000 events are drawn. On pages and pictures no label is cut or overlapped, and each lane has a name.
# The page of a user's program leads with its own requests and notes, and is searched by key. cargo builds that test.
# Status 77 where there is no browser.
#   tests/soak/page.sh [SIMULATOR]
#   SEEDS="4 5"   the seeds whose labels are checked
set -euo pipefail
cd "$(dirname "$0")/../.."
sim=${1:-target/release/matrixkv-sim}
# shellcheck source=tests/support/browser.sh
. tests/support/browser.sh

page=$folder/run.html
"$sim" replay --seed 7 --html "$page"
if sed '/^<script id="run"/d' "$page" | grep -E '(src|href)=|https?://|@import|fetch\('; then
    echo "the page asks for something beside itself"
    exit 1
fi

dom "$page"
demand 'data-counts="\{"messages":[0-9]{4,},"events":[0-9]{3,},"asks":[0-9]{3,},"violations":0\}"'
demand '<span id="verdict" class="verdict passed">passed</span>'
demand 'cargo run --release -p matrixkv-sim -- run --seed 7'
demand '<option value="[0-9]+">'
echo "drawn of it: $(attribute drawn)"

# A click shows what was hit, and what came before it there.
for what in arrow dot bar; do
    dom "$page#from=20&span=2&click=$what"
    demand 'data-selected="\{"what":"[a-z]'
    demand '<dt>what</dt><dd>[a-z]'
    demand '<ol id="before"><li'
    echo "clicked: $(attribute selected)"
done

# Size, time of a redraw, links, and a phone. These need the real clock, so the browser is driven.
echo "the page has $(wc -c <"$page") bytes"
[ "$(wc -c <"$page")" -lt 6000000 ]
work=$folder
say() { :; }
fail() { echo "FAILED: $*"; exit 1; }
cleanup() { kill "$load"; rm -rf "$folder"; }
. tests/support/within.sh
. tests/support/webdriver.sh
start_driver
open_browser "file://$page"
value() { driver POST "$session/execute/sync" "$(jq -n --arg code "return $1" '{script: $code, args: []}')"; }
holds() { [ "$(value "$1")" = true ]; }
drawn='JSON.parse(document.documentElement.dataset.drawn)'
within 20 "the overview has faults and plots" holds "$drawn.faults > 0 && $drawn.columns > 50"
for zoom in 1 2 4 8 16 32 64 128; do
    ms=$(for _ in $(seq 9); do value "onresize(), $drawn.ms"; done | sort -n | sed -n 5p)
    echo "a redraw at zoom $zoom takes $ms ms, the median of 9; a frame has 16"
    click '#in'
done
within 5 "the address names the moment" holds "location.hash.startsWith('#from=' + document.getElementById('from').value + '&span=0.')"
driver POST "$session/goog/cdp/execute" \
    '{"cmd": "Emulation.setDeviceMetricsOverride", "params": {"width": 390, "height": 844, "deviceScaleFactor": 2, "mobile": true}}' >/dev/null
within 5 "the page fits a phone" holds "document.documentElement.scrollWidth <= 390 && canvas.parentElement.clientWidth >= 370"

# Labels: of runs, of a history whose clients share lanes and whose key is long, and of the pictures of both.
checks=tests/soak/page.js
visit() { driver POST "$session/url" "{\"url\": \"file://$folder/$1\"}" >/dev/null; }
jq -nc '("k" * 150) as $key | range(70) as $n | ("invoke", "ok") as $type | {process: (1000000 + $n), $type, $key, node: 0}
    + if $n < 69 then {f: "set", value: "v\($n)"} else {f: "get", value: (if $type == "ok" then "v0" else null end)} end' >"$folder/history.jsonl"
"$sim" check "$folder/history.jsonl" --html "$folder/history.html" --svg "$folder/history.svg" >/dev/null || [ $? -eq 1 ]
seeds=${SEEDS:-1 3 7}
for seed in $seeds; do
    "$sim" replay --seed "$seed" --seconds 30 --html "$folder/$seed.html" --svg "$folder/$seed.svg" --from 5 --until 30
done
# A job queue has lost the job with this key.
cargo test --test programs a_job_is_lost_with_an_answer -- --nocapture >"$folder/report"
cp "$(sed -n 's/^page: *//p' "$folder/report")" "$folder/program.html"
key='"jobs/\xff\x00\x00\x00\x00\x00\x00\x00\x07"'
visit program.html
window 1600
within 20 "the page opens with the request that took the job" shows '#rows .now' "delete $key"
within 5 "a note is on it, as text" shows '#rows' 'worker notes: gave up on <b>job</b> 7'
click '#rows .fault'
within 5 "a click selects a line" shows '#fields' 'lost-answers'
click '#jump'
for part in "request of worker" "get $key" "which is lost on its way" 'value="mail 7 x'; do
    within 5 "\"show it\" selects the request, with $part" shows '#fields' "$part"
done
within 5 "the earlier events are the program's" shows '#before' 'worker notes: INFO done job=6'
click '#fields button'
within 5 "the key has its write, the transaction and the event of the watch" shows '#found' '3 of '
within 5 "the address names the search" holds "location.hash.includes('&search=%22jobs')"
value "search.value = ''" >/dev/null
type '#search' 'job=12'
within 5 "a search finds a note that the report leaves out" shows '#rows' 'worker notes: INFO done job=12'
visit "history.html#search=v68"
within 20 "a history is searched too" shows '#found' '1 of 70 '

for name in program history $seeds; do
    visit "$name.html"
    within 20 "the page is drawn" holds "'counts' in document.documentElement.dataset"
    for width in 360 1600; do
        window $width
        expect_none "the labels of $name.html at $width pixels are whole and apart" "[...await labelFaults(), ...widthFaults($width)]"
    done
    [ "$name" != program ] || continue
    visit "$name.svg"
    expect_none "the labels of $name.svg are whole and apart" "pictureFaults()"
done

"$sim" replay --seed 7 --seconds 120 --html "$page"
dom "$page"
demand 'data-counts'
counts=$(attribute counts)
total=$(grep -oE '[0-9]+' <<<"$counts" | { sum=0; while read -r n; do sum=$((sum + n)); done; echo "$sum"; })
echo "$counts: $total events; of the whole run was drawn: $(attribute drawn)"
[ "$total" -ge 100000 ] || { echo "too few events to tell"; exit 1; }
