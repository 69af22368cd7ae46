#!/usr/bin/env bash
# Makes or renews the credentials of a client in secrets/NAME. Running containers pick them up by themselves.
#   ./secret.sh user NAME ...     a new user, with the options of `ctl user add`
#   ./secret.sh token NAME        a new token for that user; the old one stays valid for an hour, and is kept in secrets/old-tokens
#   ./secret.sh client NAME ...   a client certificate, with the options of `cert client`
set -euo pipefail
cd "$(dirname "$0")"
[ $# -ge 2 ] || { sed -n '3,5s/^# *//p' secret.sh >&2; exit 2; }
kind=$1 name=$2
shift 2
case $name in
    "" | ca | old-tokens | cluster.secret | .* | */*) echo "$name cannot name a directory of secrets/" >&2; exit 2 ;;
esac
# shellcheck source=docker/secure/compose.sh
. ./compose.sh

case $kind in
    client)
        matrixkv cert client "$name" --secret cluster.secret --dir .signed "$@"
        for ending in key crt; do publish "$name/tls.$ending" <"secrets/.signed/$name.$ending"; done
        rm -r secrets/.signed
        ;;
    token | user)
        if [ "$kind" = token ]; then command=rotate; else command=add; fi
        # A refusal ends this script before the old file is replaced.
        printed=$(compose run --rm -T ctl user "$command" "$name" "$@")
        save_token "$name" "$printed"
        ;;
    *) echo "$kind: user, token and client are valid" >&2; exit 2 ;;
esac
sed -n '/BEGIN CERTIFICATE/,/END CERTIFICATE/p' secrets/cluster.secret | publish "$name/ca.crt"
echo "secrets/$name is written"
