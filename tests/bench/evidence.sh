#!/usr/bin/env bash
# Hunts planted bugs with seeds, and writes the tables of docs/testing/evidence.md. Takes about half an hour.
#   tests/bench/evidence.sh [SIMULATOR [TABLE]]   a build with --features planted; `steering` or `unplanned`
set -euo pipefail
cd "$(dirname "$0")/../.."
sim=${1:-target/release/matrixkv-sim}
SEEDS=120

# hunt BUG PROFILE FIRST: the seeds until it is found, and the invariant that finds it.
hunt() {
    { "$sim" mutants --bug "$1" --profile "$2" --seeds "$3..$(($3 + SEEDS))" || [ $? -eq 1 ]; } |
        awk -F ' *[|] *' 'END { print $3 == "never" ? "not in " $5 : $5 " (" $6 ")" }'
}
write() { { bash tests/bench/conditions.sh "just evidence" 1 && echo && cat; } | tee -a /dev/stderr | bash tests/bench/insert.sh "$1" docs/testing/evidence.md; }

steering() {
    echo "| bug | seeds until found (invariant), from seed 10000, 20000 and 30000 |"
    echo "|---|---|"
    for bug in inherit-without-proposing read-index-kept-across-split stale-operator-obeyed; do
        echo "| \`$bug\` | $(for first in {1..3}0000; do hunt $bug steered "$first"; done | paste -sd , | sed 's/,/, /g') |"
    done
}
unplanned() {
    echo "| bug | seeds until found (invariant) |"
    echo "|---|---|"
    for bug in scan-ends-at-empty-page replay-empty-as-removed forget-snapshot-term count-split-key-left refresh-for-ever \
        count-refused-requests check-space-once read-index-before-first-commit keep-reserved-keys weigh-removed-replicas; do
        echo "| \`$bug\` | $(hunt $bug all 0) |"
    done
}
for table in ${2:-steering unplanned}; do "$table" | write "$table"; done
