#!/usr/bin/env bash
# Copies the headline figures from docs/reference/benchmarks.md into README.md. The scripts that measure them call this.
set -euo pipefail
cd "$(dirname "$0")/../.."
awk -F ' *[|] *' '
    /^<!-- / { table = $0 }
    table == "<!-- bench -->" && NF == 8 { sets[$2, $3] = $4; gets[$2, $3] = $5 }
    table == "<!-- bench -->" && NF == 11 { rate[$2 " " $3, $4] = $5 }
    $2 ~ /^failover, median/ { failover = $3 }
    $2 ~ /^failover, maximum/ { longest = $3 }
    # Only etcd with shared connections is a fair peer.
    function figure(ours, test, ratio) { return rate[ours, test] (ratio == "" ? "" : sprintf(" (%.1f times etcd)", ratio)) }
    function row(name, ours, peer,    etcd) {
        etcd = peer " etcd-shared"
        if (!((ours, "set") in rate)) return
        printf "| %s | %s | %s |\n", name, figure(ours, "set", sets[ours, etcd]), figure(ours, "get", gets[ours, etcd])
    }
    END {
        print "| requests per second | writes | linearizable reads |\n|---|---|---|"
        row("20,000 keys, Rust client", "small matrixkv-rust", "small")
        row("20,000 keys, plain HTTP", "small matrixkv", "small")
        row("20,000 keys in 1,000 shards, Rust client", "shards matrixkv-rust", "small")
        row("1,000,000 keys, Rust client", "million matrixkv-rust", "million")
        printf "\nFailover, from `kill -9` of a leader to the next write: median %s, maximum %s.\n", failover, longest
    }' docs/reference/benchmarks.md | bash tests/bench/insert.sh figures README.md
