#!/usr/bin/env bash
# A browser with the certificate of a client uses the console over TLS. Without one it shows that the node wants a
# certificate. Needs the release binary, curl, jq, openssl and the package libnss3-tools. Status 77 where there is no
# `chromedriver`.
set -euo pipefail
cd "$(dirname "$0")/../.."
. tests/support/webdriver.sh
. tests/support/secure-node.sh

certificates=$work/.pki/nssdb
mkdir -p "$certificates"
certutil -d "sql:$certificates" -N --empty-password
certutil -d "sql:$certificates" -A -t C,, -n ca -i certs/ca.crt
start_driver
# The driver calls the refusal an error.
open_browser "https://$host:8080/ui/" || true
within 10 "without a certificate the browser says so" shows ".error-code" "ERR_BAD_SSL_CLIENT_AUTH_CERT"
close_browser

openssl pkcs12 -export -in certs/alice.crt -inkey certs/alice.key -out alice.p12 -passout pass:
pk12util -d "sql:$certificates" -i alice.p12 -W ""
# The browser takes the certificate without a question.
take_any='{"profile.content_settings.exceptions.auto_select_certificate": {"*,*": {"setting": {"filters": [{}]}}}}'
open_browser "https://$host:8080/ui/" "$take_any"
within 20 "with a certificate the console opens" shows "#link" "live from $host"
type "#key" k1
type "#value" "a written value"
click "button[name=set]"
within 10 "a key is written" shows "#answer" "k1 is written"
within 10 "the charts have the node's requests" shows "#legend" "/s"
within 10 "the shard has a size" shows "#shards" " 17 B"
