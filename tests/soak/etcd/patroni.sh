#!/usr/bin/env bash
# Patroni keeps a primary and a replica of PostgreSQL on three nodes, as a user of the JSON gateway. The primary stays while each node is
# killed in turn. Then it is killed itself while a node is down, and the replica takes over once the leader's lease has expired.
# Needs the packages postgresql, curl and jq too.
set -euo pipefail
cd "$(dirname "$0")/../../.."
. tests/soak/etcd/common.sh
postgres=$(printf '%s\n' /usr/lib/postgresql/*/bin | sort -V | tail -n 1)
[ -x "$postgres/initdb" ] || fail "apt-get install postgresql"
# The system's Python, since another user may not be able to read the caller's.
PYTHON=/usr/bin/python3 install_python 'patroni[etcd3]==4.1.6' psycopg2-binary==2.9.13
trust_loopback
start_all
MATRIXKV_TOKEN=$(ctl "$(http 0)" -o json user add patroni --role admin | jq -r .token)
export MATRIXKV_TOKEN ETCDCTL_USER=patroni:$MATRIXKV_TOKEN
knows_user() { curl -sf "http://$(etcd_addr "$1")/v3/auth/authenticate" -d "{\"name\": \"patroni\", \"password\": \"$MATRIXKV_TOKEN\"}"; }
for node in "${nodes[@]}"; do within 30 "node$node knows the user" knows_user "$node"; done

TTL=20
# PostgreSQL refuses to run as root.
mkdir "$work/pg"
as_owner=()
if [ "$EUID" -eq 0 ]; then
    as_owner=(setpriv --reuid postgres --regid postgres --clear-groups)
    chmod a+x "$work" && chown postgres "$work/pg"
fi
# Patroni detaches its PostgreSQL.
kill_postgres() { kill -9 "$(head -n 1 "$work/pg/$1/postmaster.pid")"; }
trap '{ kill -9 "${pids[@]}"; kill_postgres 0; kill_postgres 1; } 2>/dev/null || true; cleanup' EXIT
start_patroni() {
    cat >"$work/pg/$1.yml" <<END
scope: shop
name: pg$1
etcd3: { hosts: "$endpoints", username: patroni, password: "$MATRIXKV_TOKEN" }
restapi: { listen: "127.0.0.1:$((base + 30 + $1))", connect_address: "127.0.0.1:$((base + 30 + $1))" }
watchdog: { mode: "off" }
bootstrap:
  dcs: { ttl: $TTL, loop_wait: 2, retry_timeout: 9 }
  initdb: [no-sync, auth: trust]
postgresql:
  listen: 127.0.0.1:$((base + 32 + $1))
  connect_address: 127.0.0.1:$((base + 32 + $1))
  bin_dir: $postgres
  data_dir: $work/pg/$1
  pgpass: $work/pg/$1.pgpass
  authentication: { superuser: { username: postgres }, replication: { username: replicator } }
  parameters: { unix_socket_directories: $work/pg, fsync: "off" }
END
    env -C "$work/pg" "${as_owner[@]}" patroni "$1.yml" >>"$work/patroni$1.log" 2>&1 </dev/null &
    pids[10 + $1]=$!
}
sql() { "$postgres/psql" -h 127.0.0.1 -p $((base + 32 + $1)) -U postgres -qAtc "$2"; }
has_rows() { [ "$(sql "$1" 'select count(*) from orders')" = "$2" ]; }
is_leader() { [ "$(etcdctl --endpoints "$endpoints" get /service/shop/leader --print-value-only)" = "pg$1" ]; }

start_patroni 0
within 120 "pg0 leads" is_leader 0
within 60 "pg0 takes writes" sql 0 'create table orders (id int)'
start_patroni 1
within 120 "pg1 follows" has_rows 1 0

# Longer than the TTL, so the leader's key stays only if its lease is renewed.
write_after_ttl() {
    sleep $((TTL + 2))
    sql 0 'insert into orders values (1)' || fail "pg0 takes no writes"
}
leader_key() { etcdctl --endpoints "$endpoints" get /service/shop/leader -w fields | grep CreateRevision; }
before=$(leader_key)
for node in "${nodes[@]}"; do while_killed "$node" write_after_ttl; done
[ "$(leader_key)" = "$before" ] || fail "pg0 has lost the leader's key"
! grep -i demot "$work/patroni0.log" || fail "pg0 was demoted"
within 30 "pg1 has all rows" has_rows 1 3

fail_over() {
    kill_hard 10
    kill_postgres 0
    within $((TTL + 30)) "pg1 leads" is_leader 1
    within 60 "pg1 takes writes" sql 1 'insert into orders values (2)'
}
while_killed 0 fail_over
has_rows 1 4 || fail "pg1 has lost rows"
patronictl -c "$work/pg/1.yml" list
stop 11
stop_all
