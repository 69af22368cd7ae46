#!/usr/bin/env bash
# A cluster of release 0.1.6 is killed, and one member returns with its old build beside migrated ones. That node must be
# refused, and no key may be lost on either side.
#   tests/soak/old-node.sh [OLD_SERVER]
set -euo pipefail
cd "$(dirname "$0")/../.."
release=2b8eb62b
git cat-file -e "$release^{commit}" 2>/dev/null || { echo "this checkout lacks the release $release"; exit 77; }
# shellcheck source=tests/support/nodes.sh
. tests/support/nodes.sh
write_unicode_pairs
old=${1:-}
if [ -z "$old" ]; then
    mkdir "$work/release"
    git archive "$release" | tar -x -C "$work/release"
    (cd "$work/release" && cargo build --quiet --bin matrixkv --target-dir target)
    old=$work/release/target/debug/matrixkv
fi
# With three nodes and long down-times, the old node keeps a replica of each shard.
nodes=(0 1 2) has_short_down_times=false
has_logged() { grep -q "$2" "$work/node$1.log"; }

binary=$old start_all
head -n 2000 "$work/pairs" >"$work/before"
binary=$old ctl "$without3" load "$work/before"
ctl "$without3" get 0041 2>"$work/ctl.out" && fail "ctl has accepted a cluster of the old release"
grep -q 'stop all nodes' "$work/ctl.out" || fail "ctl names no remedy"
for node in "${nodes[@]}"; do kill_hard "$node"; done

migrated=$(http 0),$(http 1)
start 0
start 1
binary=$old start 2
for node in 0 1; do within 60 "node$node is ready" is_ready "$node"; done
within 60 "a migrated node names the remedy" has_logged 0 'stop all nodes'
sed 's/^/after/' "$work/before" >"$work/after"
ctl "$migrated" load "$work/after"
cat "$work/before" "$work/after" >"$work/expected"
ctl "$migrated" verify "$work/expected"
binary=$old ctl "$(http 2)" set refused write && fail "the old node has taken a write"
binary=$old ctl "$(http 2)" get after0041 && fail "the old node has read a key of the migrated cluster"
! has_logged 2 quarantine || fail "the old node has quarantined a replica"

# Once it is migrated too, its replicas catch up and stand in for those of another node.
kill_hard 2
start 2
within 60 "node2 is ready" is_ready 2
within 60 "node0 can stop" ctl "$without3" status --can-stop node0
stop 0
ctl "$(http 2)" verify "$work/expected"
say "the old node was refused, and no key is lost"
