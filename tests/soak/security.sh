#!/usr/bin/env bash
# curl and redis-cli reach a node with certificates and a user, and not without. Then the same with a secret, also for the Python
# client. Needs the release binary, curl, jq, python3 and the package redis-tools.
set -euo pipefail
cd "$(dirname "$0")/../.."
. tests/support/nodes.sh
nodes=(0)
use_certificates alice
start_all
export PYTHONPATH=$PWD/examples
cd "$work"

tls=(--cacert certs/ca.crt --cert certs/alice.crt --key certs/alice.key)
https() { curl -sS "${tls[@]}" "$@"; }
redis() { redis-cli --tls "${tls[@]}" -p "$(redis_port 0)" "$@" 2>/dev/null; }
[ "$(redis set k v)" = OK ] || fail "redis-cli with a certificate"
https "https://$(http 0)/get?key=k" | grep -q '"value":"v"' || fail "curl with a certificate"
! curl -sS --cacert certs/ca.crt "https://$(http 0)/get?key=k" 2>/dev/null || fail "curl got in without a certificate"
! curl -sS "http://$(http 0)/get?key=k" 2>/dev/null || fail "curl got in without TLS"
echo "certificates are needed and suffice"

token=$(ctl "$(http 0)" -o json user add root --role admin | jq -r .token)
[ "$(https -o /dev/null -w '%{http_code}' "https://$(http 0)/get?key=k")" = 401 ] || fail "curl got in without a token"
https -H "Authorization: Bearer $token" "https://$(http 0)/get?key=k" | grep -q '"value":"v"' || fail "curl with a token"
https -u "root:$token" "https://$(http 0)/status" | grep -q '"healthy"' || fail "curl with name and token"
[[ $(redis get k) = NOAUTH* ]] || fail "redis-cli got in without a token"
[ "$(redis --user root --pass "$token" get k)" = v ] || fail "redis-cli with name and token"
MATRIXKV_TOKEN=$token ctl "$(http 0)" user list | grep -q root || fail "ctl with a token"
echo "tokens are needed and suffice"

stop 0
rm -r node0
node_limits=""
use_secret
start_all
token=$(ctl "$(http 0)" -o json user add app --write app/ --save-ca ca.crt | jq -r .token)
tls=(--cacert ca.crt)
[ "$(redis --user app --pass "$token" set app/k v)" = OK ] || fail "redis-cli with the CA's certificate and a token"
[ "$(https -H "Authorization: Bearer $token" "https://$(http 0)/kv/app/k")" = v ] || fail "curl with the CA's certificate and a token"
[ "$(https -o /dev/null -w '%{http_code}' "https://$(http 0)/kv/app/k")" = 401 ] || fail "curl got in without a token"
[[ $(redis get app/k) = NOAUTH* ]] || fail "redis-cli got in without a token"
python3 -B - "$(http 0)" "$token" <<'END' || fail "the Python client"
import ssl, sys, unittest
from matrixkv import Client, Refused

node, token = sys.argv[1:]
assert Client([node], token=token, tls=ssl.create_default_context(cafile="ca.crt")).get("app/k").value == "v"
with unittest.TestCase().assertRaisesRegex(Refused, "pass `tls`"):
    Client([node], token=token, retry_for=0).put("app/k", "w")
END
echo "with a secret, the CA's certificate and a token are needed and suffice"
