#!/usr/bin/env bash
# One round of slow_nodes.py for record.sh. Needs the release binary, etcd and strace.
set -euo pipefail
cd "$(dirname "$0")/../.."
ulimit -n "$(ulimit -Hn)"
python3 -B tests/bench/slow_nodes.py target/release/matrixkv | tee -a "${FIGURES:-/dev/null}"
