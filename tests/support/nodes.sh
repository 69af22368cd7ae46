# Sourced by the scripts of tests/bench and tests/soak, as their one way to start nodes. The nodes, the processes in `pids` and `$load`,
# and the folder $work are gone when the script ends.
#   MATRIXKV=FILE   another binary than the release build
binary=$(realpath -m "${MATRIXKV:-target/release/matrixkv}")
[ -x "$binary" ] || { echo "$binary is missing: cargo build --release" >&2; exit 1; }

work=$(mktemp -d)
pids=()
# The nodes of the cluster, of which the first three are its peers. Other numbers, below 100, make another cluster.
nodes=(0 1 2 3)
# What stands before and after the command of every node, and what its configuration has besides: at its top, and in `[prophet.schedule]`.
node_prefix=() node_arguments=() node_limits="" node_schedule=""
# Whether the nodes serve etcd's API, which earlier releases lack, and whether they have the demo's down-times.
serves_etcd=false has_short_down_times=true
ctl_options=()
cleanup() {
    for pid in "${pids[@]}" ${load:-}; do kill -9 "$pid" && wait "$pid" || true; done 2>/dev/null
    rm -rf "$work"
}
trap cleanup EXIT
trap 'exit 1' INT TERM

script_began=$SECONDS
say() { printf '%4d s  %s\n' $((SECONDS - script_began)) "$*"; }
fail() {
    echo "FAILED: $*" >&2
    tail -n 8 "$work"/*.log "$work"/*.out >&2 2>/dev/null || true
    exit 1
}
. tests/support/within.sh

# Nodes reach each other at loopback addresses of their own. The last number has three digits, so that the first peer sorts first and
# founds the cluster.
network=127.$((RANDOM % 100 + 100)).$((RANDOM % 250 + 1))
host() { echo "$network.$((100 + $1))"; }
# Clients reach them at 127.0.0.1, since most client programs here take only a port. A node has ten ports, in a block without a listener
# below those that the system hands out by itself.
is_free_block() {
    local port
    for port in $(cat /proc/net/tcp* | awk '$4 == "0A" { sub(/.*:/, "0x", $2); print $2 }'); do
        ((port < $1 || port >= $1 + 1000)) || return 1
    done
}
base=
for _ in $(seq 50); do
    candidate=$((20000 + RANDOM % 200 * 50))
    if is_free_block $candidate; then base=$candidate && break; fi
done
[ -n "$base" ] || fail "no block of free ports was found"
http_port() { echo $((base + 10 * $1)); }
redis_port() { echo $((base + 10 * $1 + 6)); }
etcd_port() { echo $((base + 10 * $1 + 7)); }
http() { echo "127.0.0.1:$(http_port "$1")"; }
etcd_addr() { echo "127.0.0.1:$(etcd_port "$1")"; }
all=$(http 0),$(http 1),$(http 2),$(http 3)
without3=$(http 0),$(http 1),$(http 2)

config() {
    echo "$node_limits"
    printf '[redis]\naddr = "127.0.0.1:%s"\n' "$(redis_port "$1")"
    if $serves_etcd; then printf '[etcd]\naddr = "%s"\n' "$(etcd_addr "$1")"; fi
    if $has_short_down_times; then printf '[replication]\nmax-peer-down-time = "15s"\n'; fi
    printf '[prophet.schedule]\n%s\n' "$node_schedule"
    if $has_short_down_times; then echo 'max-container-down-time = "10s"'; fi
    printf '[prophet]\nname = "node%s"\n' "$1"
}
# launch NODE COMMAND...
launch() {
    "${node_prefix[@]}" "${@:2}" >>"$work/node$1.log" 2>&1 </dev/null &
    pids[$1]=$!
}
start() {
    local peer peers=
    for peer in "${nodes[@]:0:3}"; do peers+=${peers:+,}$(host "$peer"); done
    config "$1" >"$work/node$1.toml"
    launch "$1" "$binary" --host "$(host "$1")" --peers "$peers" --data "$work/node$1" --addr "$(http "$1")" --cfg "$work/node$1.toml" \
        "${node_arguments[@]}"
}
# stop NODE: in order.
stop() {
    local status=0
    kill -TERM "${pids[$1]}"
    wait "${pids[$1]}" || status=$?
    [ $status -eq 0 ] || fail "node$1 was asked to stop and ended with $status"
    unset "pids[$1]"
}
kill_hard() {
    kill -9 "${pids[$1]}"
    wait "${pids[$1]}" 2>/dev/null || true
    unset "pids[$1]"
}
# megabytes NODE FIELD: VmRSS is its memory now, and VmHWM its peak.
megabytes() { awk -v field="$2:" '$1 == field { print int($2 / 1024) }' "/proc/${pids[$1]}/status"; }
ctl() { "$binary" ctl "${ctl_options[@]}" --node "$@"; }
is_ready() { ctl "$(http "$1")" health --ready; }
# Every shard has three voters, as a node that leads Prophet knows it.
has_three_voters() { ctl "$(http "${nodes[0]}")" settled --even 1000 --calm 0 --wait 0; }
start_all() {
    for i in "${nodes[@]}"; do start "$i"; done
    for i in "${nodes[@]}"; do within 60 "node$i is ready" is_ready "$i"; done
    [ ${#nodes[@]} -lt 3 ] || within 60 "every shard has three voters" has_three_voters
}
stop_all() { for i in "${nodes[@]}"; do stop "$i"; done; }

# use_certificates CLIENT: the nodes that start later have TLS. `ctl` has the certificate of this client, which is in the folder $certs.
use_certificates() {
    local node hosts=(127.0.0.1)
    for node in "${nodes[@]}"; do hosts+=("$(host "$node")"); done
    (cd "$work" && "$binary" cert ca && "$binary" cert node node "${hosts[@]}" && "$binary" cert client "$1") >/dev/null
    certs=$work/certs
    node_limits=$(printf '[security]\nca-path = "%s"\ncert-path = "%s"\nkey-path = "%s"' "$certs/ca.crt" "$certs/node.crt" "$certs/node.key")
    ctl_options=(--ca "$certs/ca.crt" --cert "$certs/$1.crt" --key "$certs/$1.key")
}

# use_secret: the nodes that start later have TLS and the user `admin`, as whom `ctl` acts. The secret is the file $secret.
use_secret() {
    secret=$work/cluster.secret
    "$binary" secret "$secret" >/dev/null
    node_arguments+=(--secret "$secret")
    ctl_options=(--secret "$secret")
}
# trust_loopback: the nodes that start later may have users without TLS.
trust_loopback() { node_limits+=$'\nsecurity.trusted-networks = ["127.0.0.0/8"]'; }

# Writes the `records` of Debian's UnicodeData.txt to $work/pairs, as lines of key and value.
write_unicode_pairs() {
    local source=${UNICODE_DATA:-/usr/share/unicode/UnicodeData.txt}
    [ -r "$source" ] || fail "$source is missing: apt-get install unicode-data"
    awk -F';' '{ key = $1; sub(/^[^;]*;/, ""); print key "\t" $0 }' "$source" >"$work/pairs"
    records=$(wc -l <"$work/pairs")
    [ "$records" -gt 30000 ] || fail "$source has only $records records"
}
