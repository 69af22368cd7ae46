#!/usr/bin/env bash
# Runs NAME.sh of tests/bench or tests/soak several times, and writes the medians of its figures into docs/reference/benchmarks.md at the mark NAME.
# That script appends its figures to the file $FIGURES. If a round fails, nothing is written.
#   tests/bench/record.sh NAME COMMAND [PEER...]   the page names COMMAND, and the version of each PEER
#   ROUNDS=N                                       how often it runs (default 3)
set -euo pipefail
cd "$(dirname "$0")/../.."
name=$1 command=$2 rounds=${ROUNDS:-3}
shift 2
for option in LASTS ROUNDS OLD MEGABYTES VALUE_BYTES MEMORY_MB; do
    [[ -z ${!option:-} || $command == *$option=* ]] || command="$option=${!option} $command"
done
script=tests/bench/$name.sh
[ -e "$script" ] || script=tests/soak/$name.sh
work=$(mktemp -d)
trap 'rm -r "$work"' EXIT

[[ " $* " != *" etcd "* ]] || PATH=${ETCD:-$(bash tests/bench/newest-etcd.sh)}:$PATH
conditions=$(bash tests/bench/conditions.sh "$command" "$rounds" "$@")
for round in $(seq "$rounds"); do
    FIGURES=$work/$round bash "$script"
    [ -s "$work/$round" ] || { echo "$script has measured nothing" >&2 && exit 1; }
done
medians=$(awk -f tests/bench/medians.awk "$work"/*)
[[ $medians == '|'* ]] || medians=$(awk -f tests/bench/tables.awk <<<"$medians")
printf '%s\n\n%s\n' "$conditions" "$medians" | bash tests/bench/insert.sh "$name"
bash tests/bench/readme.sh
