#!/usr/bin/env bash
# curl and redis-cli reach a node with certificates and a user, and not without. Needs the release binary, curl, jq and the package
# redis-tools.
set -euo pipefail
cd "$(dirname "$0")/../.."
. tests/support/secure-node.sh

redis() { redis-cli --tls "${tls[@]}" -h "$host" "$@" 2>/dev/null; }
[ "$(redis set k v)" = OK ] || fail "redis-cli with a certificate"
http "https://$host:8080/get?key=k" | grep -q '"value":"v"' || fail "curl with a certificate"
! curl -sS --cacert certs/ca.crt "https://$host:8080/get?key=k" 2>/dev/null || fail "curl got in without a certificate"
! curl -sS "http://$host:8080/get?key=k" 2>/dev/null || fail "curl got in without TLS"
echo "certificates are needed and suffice"

ctl=("$binary" ctl --node "$host:8080" --ca certs/ca.crt --cert certs/alice.crt --key certs/alice.key)
token=$("${ctl[@]}" -o json user add root --role admin | jq -r .token)
[ "$(http -o /dev/null -w '%{http_code}' "https://$host:8080/get?key=k")" = 401 ] || fail "curl got in without a token"
http -H "Authorization: Bearer $token" "https://$host:8080/get?key=k" | grep -q '"value":"v"' || fail "curl with a token"
http -u "root:$token" "https://$host:8080/status" | grep -q '"healthy"' || fail "curl with name and token"
[[ $(redis get k) = NOAUTH* ]] || fail "redis-cli got in without a token"
[ "$(redis --user root --pass "$token" get k)" = v ] || fail "redis-cli with name and token"
MATRIXKV_TOKEN=$token "${ctl[@]}" user list | grep -q root || fail "ctl with a token"
echo "tokens are needed and suffice"
