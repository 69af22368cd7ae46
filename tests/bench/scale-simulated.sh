#!/usr/bin/env bash
# One round for record.sh: three, nine and thirty simulated nodes. The figures depend on neither the machine nor the profile.
set -euo pipefail
cd "$(dirname "$0")/../.."
"${MATRIXKV_SIM:-target/debug/matrixkv-sim}" scale | tee -a "${FIGURES:-/dev/null}"
