#!/usr/bin/env bash
# Backups go to a real S3 server over TLS, which is killed during the first, and the last of them restores exactly. Needs the release
# binary, curl, jq, and micromamba, with which it installs SeaweedFS from conda-forge.
#   WEED=FILE   the program of SeaweedFS, if it is installed
set -euo pipefail
cd "$(dirname "$0")/../.."
# shellcheck source=tests/support/nodes.sh
. tests/support/nodes.sh
weed=${WEED:-$work/tools/bin/weed}
[ -n "${WEED:-}" ] || micromamba create -qy -p "$work/tools" -c conda-forge seaweedfs >/dev/null

(cd "$work" && "$binary" cert ca && "$binary" cert node s3 127.0.0.1) >/dev/null
port=$((base + 500))
unset AWS_SESSION_TOKEN AWS_ENDPOINT_URL_S3
export AWS_ACCESS_KEY_ID=soak AWS_SECRET_ACCESS_KEY=soak-secret AWS_REGION=us-east-1
export AWS_ENDPOINT_URL=https://127.0.0.1:$port AWS_CA_BUNDLE=$work/certs/ca.crt
jq -n '{identities: [{name: "soak", actions: ["Admin"],
    credentials: [{accessKey: env.AWS_ACCESS_KEY_ID, secretKey: env.AWS_SECRET_ACCESS_KEY}]}]}' >"$work/s3.json"
mkdir "$work/weed"
# The numbers from 100 on belong to no node.
server=100
start_server() {
    "$weed" server -dir "$work/weed" -ip 127.0.0.1 -master.telemetry=false -master.volumeSizeLimitMB 256 -volume.max 30 \
        -s3 -s3.config "$work/s3.json" -s3.cert.file "$work/certs/s3.crt" -s3.key.file "$work/certs/s3.key" -s3.port.iceberg 0 \
        -s3.port $port -s3.port.grpc $((port + 1)) -master.port $((port + 2)) -master.port.grpc $((port + 3)) \
        -volume.port $((port + 4)) -volume.port.grpc $((port + 5)) -filer.port $((port + 6)) -filer.port.grpc $((port + 7)) \
        -s3.localSocket "$work/s3.sock" -filer.localSocket "$work/filer.sock" >>"$work/weed.log" 2>&1 </dev/null &
    pids[server]=$!
}
# s3 PATH OPTION...
s3() {
    curl -fsS --cacert "$AWS_CA_BUNDLE" --aws-sigv4 "aws:amz:$AWS_REGION:s3" --user "$AWS_ACCESS_KEY_ID:$AWS_SECRET_ACCESS_KEY" \
        -H 'x-amz-content-sha256: UNSIGNED-PAYLOAD' "${@:2}" "$AWS_ENDPOINT_URL/$1"
}
start_server
nodes=(0)
node_arguments=(--shard-capacity 16MB)
start_all
one_ctl() { ctl "$(http 0)" "$@"; }
# rows FIRST STEP LAST VALUE
rows() { seq "$1" "$2" "$3" | awk -v value="$4" '{ printf "user/%05d\t%s-%02000d\n", $1, value, $1 }'; }
rows 0 1 19999 first | one_ctl load -
within 90 "the bucket is made" s3 backups -X PUT

# Each shard needs an upload in several parts. The name has letters that a signature must escape.
full='s3://backups/first night+é'
one_ctl backup "$full" --rate 4 >"$work/backup.out" 2>&1 &
load=$!
within 90 "the first file is in the bucket" s3 'backups/first%20night%2B%C3%A9/000001.rows' -I
kill_hard $server
kill -0 $load || fail "the backup has ended before the server was killed"
start_server
wait $load || fail "the backup has not outlasted the restart of the server"
load=
cat "$work/backup.out"
! grep -q 'begins again' "$work/backup.out" || fail "the backup has lost its snapshot"
one_ctl backup "$full" --verify

for night in 1 2 3 4; do
    rows "$night" 100 19999 "night$night" | one_ctl load -
    one_ctl backup s3://backups/nightly --keep 1 --increments 1
done
one_ctl backups s3://backups/nightly
one_ctl -o json backups s3://backups/nightly >"$work/list"
[ "$(jq -r '[.backups[] | .name[:6], .kind, .state] | join(" ")' "$work/list")" = "000003 full verified 000004 increment verified" ] ||
    fail "other backups are kept than the last one and its base"

AWS_SECRET_ACCESS_KEY=wrong one_ctl backup "$full" --verify 2>"$work/refused.out" && fail "a wrong secret is accepted"
grep SignatureDoesNotMatch "$work/refused.out" || fail "a wrong secret is not named"
AWS_CA_BUNDLE='' one_ctl backup "$full" --verify 2>"$work/refused.out" && fail "an unknown authority is trusted"
grep AWS_CA_BUNDLE "$work/refused.out" || fail "an unknown authority is not named"

one_ctl scan --all >"$work/expected"
stop_all
rm -r "$work/node0"
start_all
one_ctl restore "$(jq -r '.backups[-1].path' "$work/list")"
one_ctl scan --all | cmp - "$work/expected" || fail "the restored cluster differs"
say "the last backup restores exactly"
