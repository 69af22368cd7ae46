#!/usr/bin/env bash
# One Prophet without a network, beside a thousand simulated stores and up to a million shards. Needs the release simulator.
set -euo pipefail
cd "$(dirname "$0")/../.."
sim=target/release/matrixkv-sim
{
    "$sim" prophet --shards 10000
    echo
    "$sim" prophet --shards 100000
    echo
    # Shards without traffic send a heartbeat every 16 s.
    "$sim" prophet --shards 1000000 --heartbeat 16
} | tee -a "${FIGURES:-/dev/null}"
