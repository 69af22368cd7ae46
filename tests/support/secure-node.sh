# Sourced by scripts that use a node with certificates, at the address $host. alice has the certificate of a client. The
# node and the folder $work, in which the script goes on, are gone when the script ends.
binary=$(realpath "${MATRIXKV:-target/release/matrixkv}")
work=$(mktemp -d)
cleanup() {
    for pid in ${node:-} ${load:-}; do kill -9 "$pid" 2>/dev/null || true; done
    wait 2>/dev/null || true
    rm -rf "$work"
}
trap cleanup EXIT
fail() {
    echo "FAILED: $*"
    tail -n 8 "$work/log"
    exit 1
}
say() { echo "$*"; }
. tests/support/within.sh
cd "$work"

"$binary" cert ca
"$binary" cert client alice
# A loopback address that no other process has.
host=127.$((RANDOM % 100 + 100)).$((RANDOM % 250 + 1)).1
"$binary" cert node "$host"
cat >node.toml <<END
addr-raft = "$host:20001"
addr-client = "$host:20002"
dir-data = "$work/data"
[redis]
addr = "$host:6379"
[security]
ca-path = "certs/ca.crt"
cert-path = "certs/$host.crt"
key-path = "certs/$host.key"
[prophet]
rpc-addr = "$host:10001"
prophet-node = true
founding-wait = "200ms"
[prophet.embed-etcd]
client-urls = "https://$host:2379"
peer-urls = "https://$host:2380"
END
"$binary" --addr="$host:8080" --cfg=node.toml >log 2>&1 &
node=$!

tls=(--cacert certs/ca.crt --cert certs/alice.crt --key certs/alice.key)
http() { curl -sS "${tls[@]}" "$@"; }
is_ready() { http -f "https://$host:8080/ready"; }
within 20 "the node is ready" is_ready
