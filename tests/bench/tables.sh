#!/usr/bin/env bash
# Measures what docs/benchmarks.md says of slow disks, of failover, of a thousand shards and of Prophet alone, and writes it there. Needs the
# release binaries and `wrk`, and takes 20 minutes.
set -euo pipefail
cd "$(dirname "$0")/../.."
for ms in 2 10; do SYNC_MS=$ms OPS=set WRITE=slow-disks-$ms bash tests/bench/bench.sh; done
{ echo '```text' && bash tests/bench/failover.sh && echo '```'; } | tee -a /dev/stderr | bash tests/bench/insert.sh failover
STORES="matrixkv matrixkv-split" CONNECTIONS="64 256" WRITE=thousand-shards bash tests/bench/bench.sh
# Shards without traffic send a heartbeat every 16 s.
{
    echo '```text'
    target/release/matrixkv-sim prophet --shards 10000
    echo
    target/release/matrixkv-sim prophet --shards 100000
    echo
    target/release/matrixkv-sim prophet --shards 1000000 --heartbeat 16
    echo '```'
} | tee -a /dev/stderr | bash tests/bench/insert.sh prophet
bash tests/bench/readme.sh
