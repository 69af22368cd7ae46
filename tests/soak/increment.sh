#!/usr/bin/env bash
# With 1 % of a million keys changed, deleted or new, an incremental backup is under 3 % of a full one, and the chain
# restores exactly. A tenth of the keys has a TTL.
set -euo pipefail
cd "$(dirname "$0")/../.."
# shellcheck source=tests/support/nodes.sh
. tests/support/nodes.sh
node_arguments=(--shard-capacity 16MB)
start_all
all_ctl() { ctl "$all" "$@"; }
# rows FIRST STEP LAST VALUE
rows() { seq "$1" "$2" "$3" | awk -v value="$4" '{ printf "user/%07d\t%s-%090d\n", $1, value, $1 }'; }

rows 0 1 999999 first | awk 'NR % 10' | all_ctl load -
each_key() { curl -fsS --no-progress-meter --parallel --fail-early --retry 5 "${@:2}" "http://$(http 0)/kv/user/$1" >/dev/null; }
each_key '[0000009-0999999:10]?ttl=24h' -X PUT -d "$(printf %096d 0)"
all_ctl backup "$work/full"
rows 0 125 999999 second | all_ctl load -
rows 1000000 1 1000999 new | all_ctl load -
each_key '[0000007-0999999:1000]' -X DELETE
all_ctl backup "$work/increment" --since "$work/full"
# The comments have the TTLs, which shrink.
all_ctl scan --all | grep -v '^#' >"$work/expected"
[ "$(wc -l <"$work/expected")" -eq 1000000 ] || fail "the cluster lacks keys"

bytes() { cat "$work/$1"/* | wc -c; }
say "full: $(bytes full) bytes, increment: $(bytes increment) bytes"
[ $(($(bytes increment) * 100)) -lt $(($(bytes full) * 3)) ] || fail "the increment is 3 % of the full backup or more"

stop_all
"$binary" ctl backup --verify "$work/increment"
rm -r "$work"/node?
start_all
all_ctl restore "$work/increment"
all_ctl scan --all | grep -v '^#' | cmp - "$work/expected" || fail "the restored cluster differs"
say "the chain restores exactly"
