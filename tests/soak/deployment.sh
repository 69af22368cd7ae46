#!/usr/bin/env bash
# Follows docs/deployment.md on three machines and a workstation, which are namespaces without a route to any other network. The files,
# the commands, the addresses and the firewall come from the page. Functions stand in for scp and systemctl; systemd itself only
# verifies the units. Needs the release binary and root. Exit status 77: namespaces or a program are missing.
set -euo pipefail
cd "$(dirname "$0")/../.."

if [ "${1:-}" != inside ]; then
    for program in ip ss nft nsenter setpriv useradd curl jq redis-cli systemd-analyze age-keygen; do
        command -v $program >/dev/null || { echo "skipped: there is no $program" && exit 77; }
    done
    # All processes of a pid namespace end with its first one.
    isolated=(unshare --net --mount --pid --fork --kill-child --mount-proc)
    "${isolated[@]}" true || { echo "skipped: this user may make no namespaces" && exit 77; }
    work=$(mktemp -d)
    trap 'rm -rf "$work"' EXIT
    "${isolated[@]}" bash tests/soak/deployment.sh inside "$work"
    exit
fi

work=$2 page=$PWD/docs/deployment.md
say() { echo "ok: $*"; }
fail() {
    echo "FAILED: $*"
    tail -n 8 "$work"/*/log
    exit 1
}
# shellcheck source=tests/support/within.sh
. tests/support/within.sh
# shellcheck source=tests/support/units.sh
. tests/support/units.sh

mapfile -t nodes < <(awk '/^\| node[0-9] \|/ { print $2 }' "$page")
awk '/^\| node[0-9] \|/ { print $4, $2 }' "$page" >"$work/hosts"
ports_open_to() { awk -v callers="^($1)$" '/^\| [0-9]+ \|/ && $4 ~ callers { print $2 }' "$page" | sort -n | paste -sd ,; }

# This namespace is the workstation, and has the switch.
mkdir "$work/workstation"
cp "${MATRIXKV:-target/release/matrixkv}" "$work/workstation/matrixkv"
unset "${!MATRIXKV_@}"
export no_proxy='*'
mount --bind "$work/hosts" /etc/hosts
ip link add switch up type bridge
ip address add 10.0.0.2/24 dev switch

# on NODE COMMAND...: runs the command in the home folder of that machine's root.
on() {
    local home=$work/$1
    shift
    nsenter --target "$(cat "$home/machine")" --net --mount env -C "$home" PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin "$@"
}
is_asleep() { [ "$(cat "/proc/$1/comm")" = sleep ]; }

# machine ADDRESS NODE: has its own users, programs, data and firewall. `matrixkv` is installed, and the units are at hand.
machine() {
    local home=$work/$2 pid
    mkdir -p "$home"/{etc/systemd/system,bin,var/lib}
    install "$work/workstation/matrixkv" "$home/bin/"
    cp cfg/*.service "$home/"
    cp "$work/hosts" "$home/etc/"
    echo 'root:x:0:0::/root:/bin/sh' >"$home/etc/passwd"
    echo 'root:x:0:' >"$home/etc/group"
    unshare --net --mount sleep infinity &
    pid=$!
    echo $pid >"$home/machine"
    within 10 "$2 has its namespaces" is_asleep $pid
    ip link add "$2" up master switch type veth peer name eth0 netns $pid
    on "$2" ip address add "$1/24" dev eth0
    on "$2" ip link set eth0 up
    on "$2" ip link set lo up
    on "$2" nft -f - <<END
table inet firewall {
    chain input {
        type filter hook input priority 0; policy drop;
        ct state established accept
        tcp dport { $(ports_open_to clients) } accept
        ip saddr { $(cut -d ' ' -f 1 "$work/hosts" | paste -sd ,) } tcp dport { $(ports_open_to nodes) } accept
    }
}
END
    on "$2" sh -ec 'mount --bind bin /usr/local/bin; mount --bind var /var; mount --bind etc /etc'
}
while read -r address node; do machine "$address" "$node"; done <"$work/hosts"

# scp -p FILE... root@NODE:
scp() {
    local target=${!#}
    target=${target#root@}
    cp "${@:1:$#-1}" "$work/${target/://}"
}
systemctl() {
    local name=${!#} unit user as_user
    unit=/etc/systemd/system/$name.service
    case ${*:1:$#-1} in
        "enable --now" | start)
            systemd-analyze verify --recursive-errors=no "$unit"
            user=$(unit_setting "$unit" User)
            as_user=(setpriv --reuid "$user" --regid "$(id -g "$user")" --clear-groups)
            install -d -o "$user" -m "$(unit_setting "$unit" StateDirectoryMode)" "/var/lib/$(unit_setting "$unit" StateDirectory)"
            (run_unit "$unit" ExecStartPre "${as_user[@]}")
            run_unit "$unit" ExecStart "${as_user[@]}" >>log 2>&1 </dev/null &
            echo $! >"$name.pid"
            ;;
        stop)
            kill "$(cat "$name.pid")"
            timeout "$(unit_setting "$unit" TimeoutStopSec)" tail --pid="$(cat "$name.pid")" -s 0.1 -f /dev/null
            ;;
        *) echo "this test does not know systemctl $*" && return 1 ;;
    esac
}
export -f unit_setting run_unit systemctl

# The processes in the terminals of the nodes. The page has them stopped before its next commands there.
terminals=()
close_terminals() {
    local node
    for node in "${nodes[@]}"; do kill -INT "$(cat "$work/$node/terminal")"; done
    for node in "${!nodes[@]}"; do wait "${terminals[node]}"; done
}

# The first line of each block says where it runs.
awk -v blocks="$work/block" '/^```/ { file = file ? "" : sprintf("%s%02d", blocks, ++count); next } file { print >file }' "$page"
# A command for each node counts three times, and the copying of the secret does not count.
commands=$(cat "$work"/block0{1,2,2,2,3} | grep -cv '^#\|scp ')
[ "$commands" -eq 6 ] || fail "the first write takes $commands commands"
cd "$work/workstation"
PATH=$PWD:$PATH
exec 3>&1
trap '{ cat "$block.out" "$block.err" || true; fail "a command of the last block"; } >&3 2>/dev/null' ERR
for block in "$work"/block*; do
    head=$(head -n 1 "$block")
    cat "$block"
    case $head in
        "# On the workstation")
            # shellcheck source=/dev/null
            . "$block" >"$block.out" 2>"$block.err"
            awk 1 "$block.out" "$block.err"
            ! grep -q 'AUTH failed' "$block.err" || fail "redis-cli went on without its user"
            ;;
        "# On each node, as root, in a terminal of its own")
            for node in "${nodes[@]}"; do
                on "$node" bash -c "echo \$\$ >terminal; exec $(sed "1d; s/NODE/$node/" "$block")" >>"$work/$node/log" 2>&1 &
                terminals+=($!)
            done
            ;;
        "# On each node, as root")
            close_terminals
            for node in "${nodes[@]}"; do on "$node" bash -euo pipefail -c "$(sed "s/NODE/$node/" "$block")"; done
            ;;
        "# On node"?", as root") on "${head:5:5}" bash -euo pipefail "$block" ;;
        *) fail "a block begins with \"$head\"" ;;
    esac
done
trap - ERR

[ "$(tail -n 1 "$block.out")" = "hello again" ] || fail "node0 lacks the write that it missed"
grep -q 'node0 .*does not answer' "$work"/block*.out || fail "the status did not name the stopped node"
grep -qx 'exit status 5' "$work"/block*.out || fail "the status was healthy without node0"
grep -q 'initial-cluster-state = "existing"' "$work/node0/etc/matrixkv.toml" || fail "node0 may found another cluster"
for node in "${nodes[@]}"; do
    bound=$(on "$node" ss -Hltn | awk '{ sub(/.*:/, "", $4); print $4 }' | sort -n | paste -sd ,)
    [ "$bound" = "$(ports_open_to 'clients|nodes')" ] || fail "$node listens on $bound, which is not the table of ports"
    ! curl -sf "http://$node:8080/health" || fail "$node answers without TLS"
    status=$(curl -s -o /dev/null -w '%{http_code}' --cacert ca.crt "https://$node:8080/kv/app/greeting")
    [ "$status" = 401 ] || fail "$node answers a client without a token with $status"
done
say "the cluster of the page serves, survives the stop of a node, and refuses clients without TLS or a token"

has_point() { [[ $(matrixkv ctl -o json status) == *'"last-point":'[0-9]* ]]; }
within 60 "the backup makes points" has_point
matrixkv ctl set app/last write
on node0 bash -euo pipefail -c 'systemctl stop matrixkv-backup'
! grep -rlI AGE-SECRET-KEY "${nodes[@]/#/$work/}" || fail "a node has the identity"
cp -r "$work/node0/var/lib/matrixkv-backup/series" .
restore=(matrixkv ctl restore series --at latest --prefix app/ --to-prefix restored/)
! "${restore[@]}" || fail "a point opens without the identity"
"${restore[@]}" --identity identity.txt || fail "the restore"
[ "$(matrixkv ctl get restored/greeting), $(matrixkv ctl get restored/last)" = "hello again, write" ] || fail "the last point lacks a write"
say "the workstation restores the last write from an encrypted point"
