#!/usr/bin/env bash
# Programs with Redis clients of five languages use a cluster as a user who may write the keys of one prefix. So does a
# site of Django, whose visitors do not notice that a node is killed with -9. Needs the release binary, jq, and the
# packages redis-tools and python3-venv. A program whose client is not installed is skipped.
set -euo pipefail
cd "$(dirname "$0")/../.."
. tests/support/nodes.sh
nodes=(0 1 2)
trust_loopback
start_all

# add_user NAME ARGUMENT...: prints the token.
add_user() { ctl "$without3" -o json user add "$@" | jq -r .token; }
MATRIXKV_TOKEN=$(add_user root --role admin)
export MATRIXKV_TOKEN
token=$(add_user app --write app:)
knows_user() { redis-cli -p "$(redis_port "$1")" auth app "$token" | grep OK; }
for i in "${nodes[@]}"; do within 20 "node$i knows the user" knows_user "$i"; done

# smoke CLIENT PACKAGE COMMAND...
smoke() {
    local client=$1 package=$2
    shift 2
    dpkg -s "$package" >/dev/null 2>&1 || { say "skipped: $client, the package $package is not installed" && return; }
    timeout 60 "$@" "$(redis_port 1)" app "$token" >"$work/smoke.out" 2>&1 || fail "the program with $client"
    say "$client $(dpkg-query -W -f '${Version}' "$package") works"
}

cc -o "$work/smoke" tests/soak/clients/smoke.c -lhiredis || say "there is no program in C"
smoke hiredis libhiredis-dev "$work/smoke"
smoke Redis.pm libredis-perl perl tests/soak/clients/smoke.pl
smoke phpredis php-redis php tests/soak/clients/smoke.php
smoke redis-rb ruby-redis ruby tests/soak/clients/smoke.rb
# A Node that is not Debian's does not look there by itself.
smoke node-redis node-redis env NODE_PATH=/usr/share/nodejs node tests/soak/clients/smoke.js

python3 -m venv "$work/venv"
"$work/venv/bin/pip" -q install "django==5.2.*" redis==5.2.1
"$work/venv/bin/python" tests/soak/clients/django_site.py 15 "$token" "$(redis_port 0)" "$(redis_port 1)" "$(redis_port 2)" \
    >"$work/django.out" 2>&1 &
load=$!
within 30 "the cache of Django works" grep "the cache works" "$work/django.out"
sleep 5
kill_hard 0
wait $load || fail "the site of Django"
load=
tail -n 1 "$work/django.out"
start 0
within 60 "node0 is ready" is_ready 0
stop_all
