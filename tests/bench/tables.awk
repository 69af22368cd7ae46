# After bench.awk: prints the rows of bench.sh as the tables of docs/reference/benchmarks.md at the mark `-v mark=NAME`.
END {
    if (mark == "bench") print_throughput()
    if (mark == "etcd-api") print_etcd_api()
    if (mark == "txn") print_transactions()
    printf "Errors and wrong answers in all rounds: %d.\n", errors
}

function count_errors(cluster, test,    round) {
    if (!rounds[cluster, test]) {
        print "bench.sh has no figures for " cluster " " test >"/dev/stderr"
        exit 1
    }
    for (round = 1; round <= rounds[cluster, test]; round++) errors += figures[cluster, test, round, WRONG]
}
function millis(cluster, test, column) {
    return typical(cluster, test, column, typical(cluster, test, column, "%f") + 0 < 10 ? "%.2f" : "%.1f")
}
function latencies(cluster, test) {
    count_errors(cluster, test)
    return millis(cluster, test, P50) " | " millis(cluster, test, P99)
}
function print_rates(title, test,    at, cluster) {
    print "| " title " | per second | times etcd | p50 ms | p99 ms | CPU µs per request |\n|---|---:|---:|---:|---:|---:|"
    for (at = 1; at in shown; at += 2) {
        cluster = shown[at]
        if (!rounds[cluster, test]) continue
        printf "| %s | %s | %s | %s | %s |\n", shown[at + 1], typical(cluster, test, RATE, "%.0f"),
            ratio(cluster, "small etcd-shared", test), latencies(cluster, test), typical(cluster, test, CPU, "%.0f")
    }
    print ""
}
function print_footprint(title, cluster, asked) {
    printf "| %s | %s | %s | %s |\n", title, memory[cluster], disk[cluster], typical(asked, "set", WRITTEN, "%.1f")
}
function print_throughput(    at) {
    split("small matrixkv-rust;Rust client;small matrixkv;HTTP;shards matrixkv;HTTP, 1,000 shards;small etcd-shared;etcd", shown, ";")
    print_rates("scans of 100 keys", "scan")
    print "| one caller | write, p50 ms | write, p99 ms | read, p50 ms | read, p99 ms |\n|---|---:|---:|---:|---:|"
    for (at = 1; at in shown; at += 2) {
        if (rounds[shown[at], "set-1"]) printf "| %s | %s | %s |\n", shown[at + 1], latencies(shown[at], "set-1"), latencies(shown[at], "get-1")
    }
    print "\n| one node | peak RSS, MB | data folder at the end, MB | bytes written to disk per byte of a value |\n|---|---:|---:|---:|"
    print_footprint("MatrixKV", "small matrixkv", "small matrixkv")
    print_footprint("MatrixKV, 1,000 shards", "shards matrixkv", "shards matrixkv")
    print_footprint("etcd", "small etcd", "small etcd-shared")
    print ""
}

function print_comparison_head(title) {
    print "| " title " | MatrixKV, per second | etcd, per second | times etcd | MatrixKV, p50 ms | etcd, p50 ms |\n|---|---:|---:|---:|---:|---:|"
}
function print_comparison(title, ours, etcd, test) {
    count_errors(ours, test)
    count_errors(etcd, test)
    printf "| %s | %s | %s | %s | %s | %s |\n", title, typical(ours, test, RATE, "%.0f"), typical(etcd, test, RATE, "%.0f"),
        ratio(ours, etcd, test), millis(ours, test, P50), millis(etcd, test, P50)
}
function print_etcd_api(    ours, etcd) {
    ours = "etcd-api matrixkv-grpc-shared"
    etcd = "small etcd-shared"
    print_comparison_head("request")
    print_comparison("put, one caller", ours, etcd, "set-1")
    print_comparison("update beside a watcher, 256 callers", ours, etcd, "update")
    print ""
}
function print_transactions(    ours, etcd) {
    ours = "txn matrixkv"
    etcd = "txn etcd-shared"
    print_comparison_head("transaction")
    print_comparison("a plain write instead, 256 callers", ours, etcd, "set")
    print_comparison("in one shard, 256 callers", ours, etcd, "txn-one")
    print_comparison("across two shards, 256 callers", ours, etcd, "txn-two")
    print_comparison("across two shards, 64 callers on one hot key", ours, etcd, "txn-hot")
    print_comparison("in one shard, one caller", ours, etcd, "txn-one-1")
    print_comparison("across two shards, one caller", ours, etcd, "txn-two-1")
    print ""
}
