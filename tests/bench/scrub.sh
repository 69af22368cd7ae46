#!/usr/bin/env bash
# One round of scrub.py for record.sh. Needs the release binary.
set -euo pipefail
cd "$(dirname "$0")/../.."
python3 -B tests/bench/scrub.py target/release/matrixkv | tee -a "${FIGURES:-/dev/null}"
