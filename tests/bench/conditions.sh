#!/usr/bin/env bash
# Prints the line that stands above measured tables: their command, this machine, and the versions of the stores.
#   tests/bench/conditions.sh COMMAND ROUNDS [etcd]   ROUNDS is empty if the tables differ in it
set -euo pipefail
cd "$(dirname "$0")/../.."
command=$1 rounds=$2

versions="MatrixKV $(git rev-parse --short HEAD)"
[ -z "${MATRIXKV:-}" ] || versions="MatrixKV $("$MATRIXKV" --version | sed 's/.*(\(.*\))/\1/')"
[ "${3:-}" != etcd ] || versions+=", etcd $(etcd --version | sed -n 's/^etcd Version: //p')"
processor=$(LC_ALL=C lscpu | awk -F ': *' '/^ *Model name:/ && !seen++ { print $2 }')
memory=$(awk '/^MemTotal:/ { printf "%.0f", $2 / 1048576 }' /proc/meminfo)
filesystem=$(df --output=fstype "${TMPDIR:-/tmp}" | tail -n 1)
figures=${rounds:+", medians of $rounds rounds"}
[ "$rounds" != 1 ] || figures=", one round"
echo "\`$command\`$figures, on $(nproc) cores ($processor) with $memory GB of memory and data on $filesystem; $versions."
