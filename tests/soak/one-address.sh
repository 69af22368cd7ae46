#!/usr/bin/env bash
# The tests on real processes pass or skip on a machine that resembles a Mac: 127.0.0.1 is its only address, its /proc tells nothing, and
# its shell allows 256 open files. Arguments select tests.
# Exit status 77: this user cannot make the namespaces.
set -euo pipefail
cd "$(dirname "$0")/../.."

if [ "${1:-}" = --inside ]; then
    ip link set lo up
    ip address del 127.0.0.1/8 dev lo
    ip address add 127.0.0.1/32 dev lo
    mount -t tmpfs none /proc
    # The server finds its own file there, for which a Mac has a system call.
    mkdir /proc/self
    ln -s "$(realpath "$(dirname "$2")/../matrixkv")" /proc/self/exe
    ulimit -Sn 256
    exec "${@:2}"
fi

unshare --map-root-user --net --mount sh -c 'ip link set lo up && mount -t tmpfs none /proc' ||
    { echo "skipped: this user cannot make namespaces" && exit 77; }
runner="unshare --map-root-user --net --mount bash tests/soak/one-address.sh --inside"
cargo test --config "target.'cfg(unix)'.runner='$runner'" --test cluster -- "$@"
