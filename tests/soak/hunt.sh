#!/usr/bin/env bash
# A hunt with fresh seeds. It also fails on a probe that no run has reached, unless rare-probes.txt explains that one.
#   MINUTES=N   the length of the hunt (default 30)
#   SIM=PATH    the simulator (default target/release/matrixkv-sim)
set -euo pipefail
cd "$(dirname "$0")/../.."

mkdir -p target/hunt
"${SIM:-target/release/matrixkv-sim}" hunt --minutes "${MINUTES:-30}" --keep target/hunt | tee target/hunt/log
grep -q '^probes that were never reached: ' target/hunt/log || { echo "the hunt has not listed its gaps" && exit 1; }
unexplained=$(comm -23 \
    <(sed -n '/^probes that were never reached: /,/^[^ ]/s/^  //p' target/hunt/log | sort) \
    <(grep '^[^# ]' tests/soak/rare-probes.txt | sort))
if [[ -n $unexplained ]]; then
    echo "No run has reached these probes. Let a scenario reach them, or explain them in tests/soak/rare-probes.txt:"
    echo "$unexplained"
    exit 1
fi
