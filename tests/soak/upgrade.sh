#!/usr/bin/env bash
# A rolling upgrade of real processes: four nodes begin with the last release. Each restarts with this build, while clients read and
# write. The history must be linearizable, and have writes with a condition. If this build has a higher cluster version, all nodes
# reach it, and the release opens no data folder any more. If the release serves etcd's API, etcd/upgrade.sh upgrades a second cluster
# under etcdctl.
#   tests/soak/upgrade.sh [SIMULATOR SERVER [OLD_SERVER]]    with OLD_SERVER nothing is built
#   ETCD=FOLDER      has etcdctl; else it comes from Debian unstable
set -euo pipefail
cd "$(dirname "$0")/../.."
release=39e3a0cc
sim=${1:-target/release/matrixkv-sim}
server=${2:-target/release/matrixkv}
old=${3:-}
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT

git cat-file -e "$release^{commit}" 2>/dev/null || { echo "this checkout lacks the last release, $release"; exit 77; }
if [ -z "$old" ]; then
    mkdir "$folder/before"
    git archive "$release" | tar -x -C "$folder/before"
    echo "building $release"
    (cd "$folder/before" && cargo build --quiet --profile test --bin matrixkv --target-dir "$folder/target")
    old=$folder/target/debug/matrixkv
fi

"$sim" chaos --plan cfg/plans/upgrade.toml --server "$server" --old-server "$old" --dir "$folder/nodes" \
    --history "$folder/history.jsonl" >"$folder/said.txt" || { cat "$folder/said.txt"; exit 1; }
grep -E '^(seed|.*operations)' "$folder/said.txt"
swaps=$(grep -c '"type":"ok","f":"cas"' "$folder/history.jsonl" || true)
echo "$swaps writes with a condition were done"
[ "$swaps" -gt 0 ]

if git cat-file -e "$release:docs/etcd.md" 2>/dev/null; then MATRIXKV=$server bash tests/soak/etcd/upgrade.sh "$old"; fi

version='pub const BUILD: ClusterVersion'
[ "$(git grep -h "$version" "$release" -- '*.rs')" != "$(git grep -h "$version" -- '*.rs')" ] || exit 0
for node in 0 1 2 3; do
    grep -q 'no older build opens this data folder' "$folder/nodes/node$node.log" || { echo "node$node keeps the old version"; exit 1; }
done
status=0
timeout 20 "$old" --cfg "$folder/nodes/node0.toml" >"$folder/refused.txt" 2>&1 || status=$?
grep -m 1 -E 'this build (reads format|knows .* at most)' "$folder/refused.txt" || { cat "$folder/refused.txt"; exit 1; }
[ "$status" -eq 1 ] || { echo "the old build ends with $status"; exit 1; }
