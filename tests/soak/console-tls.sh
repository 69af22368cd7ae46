#!/usr/bin/env bash
# A browser with the certificate of a client uses the console over TLS. Without one it shows that the node wants a
# certificate. After a login it watches the prefix that its user may read, and no other. Needs the release binary, curl,
# jq, openssl and the package libnss3-tools. Status 77 where there is no `chromedriver`.
set -euo pipefail
cd "$(dirname "$0")/../.."
. tests/support/webdriver.sh
. tests/support/nodes.sh
nodes=(0)
use_certificates alice
start_all
cd "$work"

certificates=$work/.pki/nssdb
mkdir -p "$certificates"
certutil -d "sql:$certificates" -N --empty-password
certutil -d "sql:$certificates" -A -t C,, -n ca -i certs/ca.crt
start_driver
# The driver calls the refusal an error.
open_browser "https://$(http 0)/ui/" || true
within 10 "without a certificate the browser says so" shows ".error-code" "ERR_BAD_SSL_CLIENT_AUTH_CERT"
close_browser

openssl pkcs12 -export -in certs/alice.crt -inkey certs/alice.key -out alice.p12 -passout pass:
pk12util -d "sql:$certificates" -i alice.p12 -W ""
# The browser takes the certificate without a question.
take_any='{"profile.content_settings.exceptions.auto_select_certificate": {"*,*": {"setting": {"filters": [{}]}}}}'
open_browser "https://$(http 0)/ui/" "$take_any"
within 20 "with a certificate the console opens" shows "#link" "live from $(http 0)"
view keys
type "#key" k1
type "#value" "a written value"
click "button[name=set]"
within 10 "a key is written" shows "#answer" "k1 is written"
view nodes
within 10 "the charts have the node's requests" shows "#legend" "/s"
view shards
within 10 "the shard has a size" shows "#shards" " 17 B"

MATRIXKV_TOKEN=$(ctl "$(http 0)" -o json user add root --role admin | jq -r .token)
export MATRIXKV_TOKEN
token=$(ctl "$(http 0)" -o json user add alice --role viewer --read alice/ | jq -r '.token | @uri')
# The browser keeps the login of the first address, as it keeps one that was typed.
for login in "alice:$token@" ""; do driver POST "$session/url" "{\"url\": \"https://$login$(http 0)/ui/\"}" >/dev/null; done
ctl "$(http 0)" set alice/first 1
view keys
lists_only() { [ "$(text "#entries")" = "$1" ]; }
within 10 "a user sees only the folder that it may read" lists_only alice/
type "#browsed" alice/
click "#browse button"
within 10 "a user lists its prefix" shows "#entries" first
click "button[name=watch]"
within 10 "a user watches its prefix" shows "#watch-state" "live"
ctl "$(http 0)" set alice/k seen
within 10 "the user sees a change" shows "#changes" "alice/k is set to seen"
within 10 "the user sees the key" shows "#watched" "alice/k seen"
ctl "$(http 0)" user add alice --role viewer --read bob/ >/dev/null
is_refused() { [ -n "$(text "#watch-state.bad")" ] && ! shows "#watch-state" "trying again"; }
within 20 "the view ends with the user's rights" is_refused
