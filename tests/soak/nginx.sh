#!/usr/bin/env bash
# Uses a node through nginx, with its defaults and with the configuration of docs/reference/http-clients.md. In a real browser the console
# is live and writes, a page of another site does not write, and an EventSource on 130 shards misses no change over refusals and
# restarts. Needs a built `matrixkv`, curl and jq. Status 77 where there is no `nginx` or `chromedriver`.
#   SHARDS=N   the shards of the watch (default 130)
set -euo pipefail
cd "$(dirname "$0")/../.."
PATH=$PATH:/usr/sbin
command -v nginx >/dev/null || { echo "there is no nginx here"; exit 77; }
. tests/support/webdriver.sh
. tests/support/nodes.sh
nodes=(0) checks=/dev/null
plain=$((base + 7)) advised=$((base + 8)) other_site=$((base + 9))

restart() {
    node_limits=$1
    [ -z "${pids[0]:-}" ] || stop 0
    start 0
    within 60 "the node is ready" is_ready 0
}
restart ""

# Only the first node of the manual's three runs.
cat >"$work/nginx.conf" <<END
daemon off;
master_process off;
pid nginx.pid;
events {}
http {
    access_log off;
    $(printf '%s_temp_path temp;\n' client_body proxy fastcgi uwsgi scgi)
    server { listen 127.0.0.1:$plain; location / { proxy_pass http://$(http 0); } }
    server { listen 127.0.0.1:$other_site; default_type text/html; return 200 "another site"; }
    $(sed -n '/^upstream/,/^`/p' docs/reference/http-clients.md |
        sed "\$d; /node[12]:8080/d; s/node0:8080/$(http 0)/; s/listen 80;/listen 127.0.0.1:$advised;/")
}
END
nginx -p "$work" -c nginx.conf -e nginx.log &
pids[4]=$!
within 10 "nginx answers" curl -f "http://127.0.0.1:$plain/health"

# expect STATUS ARGUMENTS_OF_CURL...: the body is kept in $work/body. A stream is left after three seconds.
expect() {
    local status
    status=$(curl -sN --max-time 3 -o "$work/body" -w '%{http_code}' "${@:2}" || true)
    [ "$status" = "$1" ] || fail "$status instead of $1 for ${*: -1}: $(head -c 300 "$work/body")"
}
for proxy in "http://127.0.0.1:$plain" "http://127.0.0.1:$advised"; do
    expect 200 -X PUT -d first "$proxy/kv/a%2F%2Fb"
    expect 200 -X PUT -d second -H "If-Match: \"$(ctl "$(http 0)" get a//b --print-version)\"" "$proxy/kv/a%2F%2Fb"
    expect 412 -X PUT -d third -H 'If-None-Match: *' "$proxy/kv/a%2F%2Fb"
    expect 200 "$proxy/status?$(seq -f 'unknown-%0100g' -s '&' 60)"
    expect 200 "$proxy/ui/events"
    grep -q '^event: status' "$work/body" || fail "nginx holds back the events of the console"
done
say "conditions, unknown parameters and events pass"

# To a loopback address a browser would send `Sec-Fetch-Site`, which it leaves out over plain HTTP in a real network.
start_driver
open_browser "http://proxy.test:$plain/ui/" "" "--host-resolver-rules=MAP *.test 127.0.0.1, MAP * ~NOTFOUND"
visit() { driver POST "$session/url" "{\"url\": \"$1\"}" >/dev/null; }
# holds EXPRESSION: it is true in the page.
holds() { finds_none "($1) ? [] : [false]"; }
within 20 "the console is live" shows "#link" "live from"
view keys
type "#key" k
type "#value" "of the console"
click "button[name=set]"
within 10 "the console writes" shows "#answer" "k is written"

visit "http://elsewhere.test:$other_site/"
holds "await Promise.allSettled(['cors', 'no-cors'].flatMap(mode => [{}, {'MatrixKV-Same-Origin': '1'}].map(headers =>
    fetch('http://proxy.test:$plain/delete', {method: 'POST', mode, headers, body: JSON.stringify({key: 'k'})}))))
    .then(all => all.some(one => one.status === 'fulfilled'))" || fail "no request of the other site has arrived"
[ "$(ctl "$(http 0)" get k)" = "of the console" ] || fail "a page of another site has deleted a key"
say "a page of another site writes nothing"

# A token is longest if the boundaries share no long prefix, and each shard has another revision than its neighbours.
for key in $(for shard in $(seq 2 "${SHARDS:-130}"); do sha256sum <<<"$shard" | cut -c -64; done | sort); do
    within 30 "a split" curl -f -d "{\"key\":\"w/$key\"}" "http://$(http 0)/split" >/dev/null
    ctl "$(http 0)" set "w/$key" 1 >/dev/null
done
expect 200 "http://127.0.0.1:$plain/watch?prefix=w/"
id=$(sed -n 's/^id: //p' "$work/body" | tail -n 1)
[ -n "$id" ] || fail "the watch has sent no id"
ctl "$(http 0)" set w/between 1
expect 200 -H "Last-Event-ID: $id" "http://127.0.0.1:$plain/watch?prefix=w/"
grep -q w/between "$work/body" || fail "the resumed watch lacks a change: $(head -c 300 "$work/body")"
say "a watch of ${SHARDS:-130} shards resumes with an id of ${#id} bytes"

# listen PORT: the page opens an EventSource, and collects its events in `seen`.
listen() {
    visit "http://proxy.test:$1/health"
    holds "window.seen = [], window.source = new EventSource('/watch?prefix=w/'), ['position', 'put', 'read-again', 'error']
        .map(name => source.addEventListener(name, event => seen.push(name + ' ' + event.data)))" || fail "no EventSource"
}
# has_seen PATTERN [COUNT]
has_seen() { holds "seen.filter(event => /$1/.test(event)).length >= ${2:-1}"; }
listen $advised
within 20 "the watch has begun" has_seen ^position
stop 0
within 30 "the browser tries again while the node is down" has_seen ^error 4
restart "limits.watchers-max = 0"
within 30 "the browser tries again while the node refuses" has_seen watchers-max 2
ctl "$(http 0)" set w/missed 1
restart ""
within 30 "the browser has kept its position" has_seen "^read-again|missed"
ctl "$(http 0)" set w/later 1
within 20 "the watch goes on" has_seen later

restart "limits.watchers-max = 0"
listen $plain
within 30 "the browser outlasts refusals behind a default nginx too" has_seen watchers-max 2
