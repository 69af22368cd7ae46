#!/usr/bin/env bash
# Counts the instructions of an operation in the centre, see tests/core/instructions.rs, and fails if they are over 5 % more than
# .ci/instructions has. Other work on the machine does not change the count; another compiler or build profile does. Status 77
# where valgrind cannot run.
#   .ci/instructions.sh [BINARY]
#   WRITE=1      puts the new figure into .ci/instructions
set -euo pipefail
cd "$(dirname "$0")/.."
valgrind --tool=none true >/dev/null 2>&1 || { echo "valgrind cannot run here"; exit 77; }
binary=${1:-}
if [ -z "$binary" ]; then
    unset RUSTFLAGS
    built=$(cargo test --no-run --test core 2>&1) || { echo "$built"; exit 1; }
    binary=$(sed -n 's/^ *Executable .*(\(.*\))$/\1/p' <<<"$built")
fi

count=(valgrind --tool=callgrind --callgrind-out-file=/dev/null --toggle-collect='*instructions*counted*')
said=$("${count[@]}" "$binary" --nocapture instructions:: 2>&1) || { echo "$said"; exit 1; }
total=$(sed -n 's/^.* Collected : //p' <<<"$said")
[ "$total" -gt 0 ] || { echo "valgrind does not find the function \`counted\`"; exit 1; }
operations=$(grep -oE '[0-9]+ operations' <<<"$said" | cut -d ' ' -f 1)

now=$((total / operations))
kept=$(grep -v '^#' .ci/instructions)
echo "$now instructions an operation; .ci/instructions has $kept"
if [ -n "${WRITE:-}" ]; then
    sed -i "s/^[0-9].*/$now/" .ci/instructions
elif [ $((now * 100)) -gt $((kept * 105)) ]; then
    echo "That is over 5 % more. If that is the price of this commit, \`WRITE=1 bash .ci/instructions.sh\` accepts it."
    exit 1
elif [ $((now * 100)) -lt $((kept * 95)) ]; then
    echo "That is over 5 % less: \`WRITE=1 bash .ci/instructions.sh\` lowers the figure."
fi
