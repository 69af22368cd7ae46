#!/usr/bin/env bash
# Measures what docs/benchmarks.md says of slow disks, of failover, of a thousand shards and of Prophet alone, and writes it there. Needs the
# release binaries and `wrk`, and takes about 40 minutes.
set -euo pipefail
cd "$(dirname "$0")/../.."
for ms in 2 10; do SYNC_MS=$ms OPS=set WRITE=slow-disks-$ms bash tests/bench/bench.sh; done
STORES="matrixkv matrixkv-split" CONNECTIONS="64 256" WRITE=thousand-shards bash tests/bench/bench.sh
for name in failover prophet; do bash tests/bench/record.sh $name "just tables"; done
