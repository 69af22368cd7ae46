# Sourced after nodes.sh: an S3 server over TLS, and the variables with which `ctl` reaches it. Needs curl, jq, and micromamba, with
# which it installs SeaweedFS from conda-forge.
#   WEED=FILE   the program of SeaweedFS, if it is installed
# shellcheck shell=bash disable=SC2154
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
    # shellcheck disable=SC2034
    pids[server]=$!
}
signed_curl() {
    curl -fsS --cacert "$AWS_CA_BUNDLE" --aws-sigv4 "aws:amz:$AWS_REGION:s3" --user "$AWS_ACCESS_KEY_ID:$AWS_SECRET_ACCESS_KEY" \
        -H 'x-amz-content-sha256: UNSIGNED-PAYLOAD' "$@"
}
# s3 PATH OPTION...
s3() { signed_curl "${@:2}" "$AWS_ENDPOINT_URL/$1"; }
# s3_points SERIES: the objects of the first points of this series in the bucket `backups`, as far as one page of a listing has them.
s3_points() { s3 "backups?list-type=2&prefix=$1" | grep -o "$1/[^<]*\.point"; }
