#!/usr/bin/env bash
# Copies three figures from docs/benchmarks.md into README.md. The scripts that measure them call this.
set -euo pipefail
cd "$(dirname "$0")/../.."
awk -F ' *[|] *' '
    NF == 9 && $4 == 256 { ratio[$2, $3] = $5 }
    sub(/^kill -9 .*: median /, "") { failover = $0 + 0 }
    END {
        row = "| %s a second, 256 connections | %.1f times etcd by gRPC, %.1f times by HTTP |\n"
        print "| | |\n|---|---|"
        printf row, "writes", ratio["etcd-grpc", "set"], ratio["etcd", "set"]
        printf row, "linearizable reads", ratio["etcd-grpc", "get"], ratio["etcd", "get"]
        printf "| `kill -9` of a leader to the next write, median | %.0f ms |\n", failover
    }' docs/benchmarks.md | bash tests/bench/insert.sh figures README.md
