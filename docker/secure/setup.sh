#!/usr/bin/env bash
# Makes the certificates, starts the three nodes of compose.yml, adds the users `admin` and `backup`, and starts the
# continuous backup. It keeps the secrets and the containers that are there, so it can be repeated. Only a cluster that
# has lost its volumes gets new tokens for these two users, which a restore then leaves alone.
set -euo pipefail
cd "$(dirname "$0")"
# shellcheck source=docker/secure/compose.sh
. ./compose.sh

for node in node0 node1 node2 node3; do
    [ -e "secrets/$node/tls.crt" ] || ./secret.sh node "$node"
done
for client in admin backup; do
    [ -e "secrets/$client/tls.crt" ] || ./secret.sh client "$client"
done
# A cluster without users takes any token, but `ctl` needs the file.
[ -e secrets/admin/token ] || install -m 644 /dev/null secrets/admin/token
IFS=, read -ra members <<<"$(compose config | sed -n 's/^ *MATRIXKV_PEERS: //p' | sort -u)"
# Otherwise a changed setting would restart all members at once.
compose up -d --no-recreate "${members[@]}"
compose run --rm -T ctl settled --calm 0
users=$(compose run --rm -T ctl -o json user list)
if [[ $users != *'"name"'* ]]; then
    for user in admin backup; do
        keep_token "$user"
        install -m 644 /dev/null "secrets/$user/token"
    done
fi
[ -s secrets/admin/token ] || ./secret.sh user admin --role admin
[ -s secrets/backup/token ] || ./secret.sh user backup --backup
compose up -d backup
compose run --rm -T ctl status
