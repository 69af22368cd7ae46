#!/usr/bin/env bash
# Makes or renews a secret of the cluster of compose.yml, in secrets/NAME. Running containers pick it up by themselves.
#   ./secret.sh node NAME       the certificate of a node
#   ./secret.sh client NAME     the certificate of a client
#   ./secret.sh token NAME      a new token for the user NAME; the old one stays valid for an hour, and is kept in secrets/old-tokens
#   ./secret.sh user NAME ...   a new user, with the options of `ctl user add`
# The files are readable by all, since the containers run as another user. Only its owner can enter secrets/ itself.
set -euo pipefail
cd "$(dirname "$0")"
[ $# -ge 2 ] || { sed -n '3,6s/^# *//p' secret.sh >&2; exit 2; }
kind=$1 name=$2
shift 2
case $name in
    "" | ca | old-tokens | .* | */*) echo "$name cannot name a folder of secrets/" >&2; exit 2 ;;
esac
# shellcheck source=docker/secure/compose.sh
. ./compose.sh
install -d -m 700 secrets secrets/ca

cert() {
    docker run --rm --network none --user "$(id -u)" -v "$PWD/secrets/ca:/ca" "${IMAGE:-matrixkv}" cert --dir /ca "$@" >/dev/null
}

# publish FILE: standard input replaces the file in one step, so that no container reads half of it.
publish() {
    install -d -m 755 "secrets/$name"
    cat >"secrets/$name/.new"
    chmod 644 "secrets/$name/.new"
    mv "secrets/$name/.new" "secrets/$name/$1"
}

case $kind in
    node | client)
        [ -e secrets/ca/ca.key ] || cert ca
        if [ "$kind" = node ]; then cert node "$name" localhost 127.0.0.1 "$@"; else cert client "$name"; fi
        publish ca.crt <secrets/ca/ca.crt
        publish tls.key <"secrets/ca/$name.key"
        publish tls.crt <"secrets/ca/$name.crt"
        rm "secrets/ca/$name.key"
        ;;
    token | user)
        if [ "$kind" = token ]; then command=rotate; else command=add; fi
        # The last line is the token. A refusal ends this script before the old file is replaced.
        printed=$(compose run --rm -T ctl user "$command" "$name" "$@")
        keep_token "$name"
        tail -n 1 <<<"$printed" | publish token
        ;;
    *) echo "$kind: node, client, token and user are valid" >&2; exit 2 ;;
esac
echo "secrets/$name is written"
