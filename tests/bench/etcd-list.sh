#!/usr/bin/env bash
# One node holds a large keyspace of etcd's API, and a client lists it in pages. Exit status 0 if the list is right, and the node's peak
# RSS is within `limits.memory-max`. Needs what tests/soak/etcd/common.sh names, and disk for three times the values.
#   MEGABYTES=N VALUE_BYTES=N MEMORY_MB=N   all values, one value, and `memory-max` (default 9000, 10000 and 512)
set -euo pipefail
cd "$(dirname "$0")/../.."
. tests/soak/etcd/common.sh
memory_max=${MEMORY_MB:-512}
nodes=(0) node_limits=$'[limits]\n'"memory-max = \"${memory_max}MB\""

install_python "${AETCD[@]}"
start_all >&2
table=$(python -B tests/bench/etcd_list.py "$(etcd_addr 0)" "${MEGABYTES:-9000}" "${VALUE_BYTES:-10000}") || fail "the list"
peak=$(megabytes 0 VmHWM)
cat <<END
$table
| the node's folder, MB | $(du -sm "$work/node0" | cut -f 1) |
| \`memory-max\`, MB | $memory_max |
| peak RSS, MB | $peak |
END
if [ "$peak" -gt "$memory_max" ]; then
    printf '\n%s\n' "**The peak RSS is above \`memory-max\`**, so leave room beside that limit."
    fail "the node has used more than memory-max"
fi
stop_all
