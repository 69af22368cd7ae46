#!/usr/bin/env bash
# Copies the headline figures from docs/reference/benchmarks.md into README.md. The scripts that measure them call this.
set -euo pipefail
cd "$(dirname "$0")/../.."
awk -F ' *[|] *' '
    NF == 8 { sets[$2, $3] = $4; gets[$2, $3] = $5 }
    NF == 11 && $3 == "matrixkv" { rate[$2, $4] = $5; median[$2, $4] = $6 }
    $2 ~ /^failover, median/ { failover = $3 }
    $2 ~ /^failover, maximum/ { longest = $3 }
    function row(name, one, peer,    ours, etcd, grpc) {
        if (!((one, "set") in rate)) return
        ours = one " matrixkv"; etcd = peer " etcd"; grpc = peer " etcd-grpc"
        printf "| %s | %d", name, rate[one, "set"]
        printf " (%.1f, %.1f)", sets[ours, grpc], sets[ours, etcd]
        printf " | %d", rate[one, "get"]
        printf " (%.1f, %.1f)", gets[ours, grpc], gets[ours, etcd]
        print " |"
    }
    END {
        print "| requests per second (ratio to etcd over gRPC, over HTTP) | writes | linearizable reads |\n|---|---|---|"
        row("1,000,000 keys, sharded", "million", "million")
        row("20,000 keys in 1,000 shards", "shards", "small")
        printf "\nFailover, from `kill -9` of a leader to the next write: median %s, maximum %s.\n", failover, longest
    }' docs/reference/benchmarks.md | bash tests/bench/insert.sh figures README.md
