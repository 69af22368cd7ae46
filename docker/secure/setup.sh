#!/usr/bin/env bash
# Makes the secret, starts the nodes of compose.yml, gives tokens to the users `admin` and `backup`, and starts the
# continuous backup. It keeps the secrets and the containers that are there, so it can be repeated. Only a cluster that
# has lost its volumes gets new tokens for these two users, which a restore then leaves alone.
#   BACKUP_RECIPIENTS=age1...   in .env: the public keys that encrypt the backups, separated by commas
#   WAIT=SECONDS                how long to wait for the backup's points before failing (default 1800)
set -euo pipefail
cd "$(dirname "$0")"
# shellcheck source=docker/secure/compose.sh
. ./compose.sh
check_settings

# A new setup, or a copy of one that still exists, gets a project of its own. Otherwise `down -v` would delete the other's volumes.
home=$(cat secrets/.home 2>/dev/null) || home=.
if { [ ! -e secrets ] && ! grep -qs ^COMPOSE_PROJECT_NAME= .env; } || { [ -e "$home/secrets" ] && [ ! "$home" -ef . ]; }; then
    others=$(grep -sv ^COMPOSE_PROJECT_NAME= .env) || true
    printf '%s\n' "COMPOSE_PROJECT_NAME=matrixkv-$(od -An -N4 -tx4 /dev/urandom | tr -d ' ')" ${others:+"$others"} >.env
fi
install -d -m 700 secrets
pwd -P >secrets/.home

# A cluster that has certificates from secrets/ca would not admit a node with another CA.
[ -e secrets/cluster.secret ] || [ ! -e secrets/ca ] || { ca=$(cat secrets/ca/ca.{crt,key}); publish cluster.secret <<<"$ca"; }
[ -e secrets/cluster.secret ] || matrixkv secret cluster.secret
chmod 644 secrets/cluster.secret
[ -e secrets/backup/tls.crt ] || ./secret.sh client backup --days 3650

IFS=, read -ra members <<<"$(compose config | sed -n 's/^ *MATRIXKV_PEERS: //p' | sort -u)"
# Otherwise a changed setting would restart all members at once.
compose up -d --no-recreate "${members[@]}"
# Only a new cluster admits the secret alone, since the token in that file ends here.
with_secret() { compose exec -T "${members[0]}" matrixkv ctl "$@"; }
if with_secret settled --calm 0 2>/dev/null || [ ! -s secrets/admin/token ]; then
    printed=$(with_secret user add admin --role admin)
    save_token admin "$printed"
fi
compose run --rm -T ctl settled --calm 0
[[ $(compose run --rm -T ctl -o json user list) = *'"name":"backup"'* && -s secrets/backup/token ]] || ./secret.sh user backup --backup
compose up -d --no-recreate
await_backup
compose run --rm -T ctl status
