#!/usr/bin/env bash
# Hunts planted bugs with seeds, and writes the tables of docs/evidence.md. Takes about half an hour.
#   .ci/evidence.sh [SIMULATOR]   a build with --features planted
set -euo pipefail
cd "$(dirname "$0")/.."
sim=${1:-target/release/matrixkv-sim}
SEEDS=120

# hunt BUG PROFILE FIRST: the seeds until it is found, and the invariant that finds it.
hunt() {
    { "$sim" mutants --bug "$1" --profile "$2" --seeds "$3..$(($3 + SEEDS))" || [ $? -eq 1 ]; } |
        awk -F ' *[|] *' 'END { print $3 == "never" ? "not in " $5 : $5 " (" $6 ")" }'
}
# about BUG: its comment in the list of bugs.
about() { awk -v name="\"$1\"," '$1 == "///" { $1 = ""; text = text $0; next } $3 == name { print text } { text = "" }' src/planted.rs; }
write() { tee -a /dev/stderr | bash .ci/insert.sh "$1" docs/evidence.md; }

{
    echo "| bug | first seed | \`membership\` | \`steered\` |"
    echo "|---|---|---|---|"
    for bug in inherit-without-proposing read-index-kept-across-split stale-operator-obeyed; do
        for first in 0 1000; do echo "| \`$bug\` | $first | $(hunt $bug membership $first) | $(hunt $bug steered $first) |"; done
    done
} | write steering
{
    echo "| bug | what it does | seeds until found (invariant) |"
    echo "|---|---|---|"
    for bug in scan-ends-at-empty-page replay-empty-as-removed forget-snapshot-term count-split-key-left refresh-for-ever \
        count-refused-requests look-for-room-once read-index-before-first-commit keep-reserved-keys weigh-removed-replicas; do
        echo "| \`$bug\` |$(about $bug) | $(hunt $bug all 0) |"
    done
} | write unplanned
