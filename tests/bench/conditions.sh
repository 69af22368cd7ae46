#!/usr/bin/env bash
# Prints the line that stands above a table of docs/reference/benchmarks.md: its command, this machine, and the versions of the stores.
#   tests/bench/conditions.sh COMMAND ROUNDS [PEER...]   a PEER is `etcd` or `redis`
set -euo pipefail
cd "$(dirname "$0")/../.."
command=$1 rounds=$2
shift 2

versions="MatrixKV $(git rev-parse --short HEAD)"
for peer in "$@"; do
    case $peer in
        etcd) versions+=", etcd $(etcd --version | sed -n 's/^etcd Version: //p')" ;;
        redis) versions+=", Redis $(redis-server --version | sed -n 's/.* v=\([^ ]*\).*/\1/p')" ;;
        *) echo "the version of \"$peer\" is not known here" >&2 && exit 2 ;;
    esac
done
processor=$(LC_ALL=C lscpu | awk -F ': *' '/^ *Model name:/ && !seen++ { print $2 }')
memory=$(awk '/^MemTotal:/ { printf "%.0f", $2 / 1048576 }' /proc/meminfo)
filesystem=$(df --output=fstype "${TMPDIR:-/tmp}" | tail -n 1)
figures="medians of $rounds rounds"
[ "$rounds" -gt 1 ] || figures="one round"
echo "\`$command\`, $figures, on $(nproc) cores ($processor) with $memory GB of memory and data on $filesystem; $versions."
