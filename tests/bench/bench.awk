# Reads the rows of bench.sh. Prints ratios (the median of the rounds' ratios), then the median of each figure and the sum of
# wrong answers, then memory and disk. With `-v mark=NAME` it leaves the printing to tables.awk.
BEGIN { FS = " *[|] *"; RATE = 5; P50 = 6; P99 = 7; WRONG = 8; CPU = 9; WRITTEN = 10 }
NF == 11 && $2 != "case" {
    cluster = $2 " " $3
    if (!(cluster in rounds)) {
        clusters[++cluster_count] = cluster
        txn_count += $2 == "txn"
    }
    if (!($4 in rounds)) tests[++test_count] = $4
    rounds[cluster]; rounds[$4]
    round = ++rounds[cluster, $4]
    for (column = RATE; column <= 10; column++) figures[cluster, $4, round, column] = $column
}
NF == 7 { memory[$2 " " $3] = $4; disk[$2 " " $3] = $5 }
NF == 7 { sizes = sizes sprintf("| %-11s | %-9s | %14s | %7s | %14s |\n", $2, $3, $4, $5, $6) }
END {
    if (!mark) {
        if ("txn matrixkv" in rounds) compare_transactions()
        if (!("txn matrixkv" in rounds) || cluster_count > txn_count) compare()
        summarize()
        print "\n| case        | store     | most memory MB | disk MB | driver's share |"
        print "| ---         | ---       |           ---: |    ---: |           ---: |"
        printf "%s", sizes
    }
}

function median(numbers, count,    at, before, number) {
    for (at = 2; at <= count; at++) {
        number = numbers[at]
        for (before = at - 1; before > 0 && numbers[before] > number; before--) numbers[before + 1] = numbers[before]
        numbers[before + 1] = number
    }
    return (numbers[int((count + 1) / 2)] + numbers[int(count / 2) + 1]) / 2
}
function typical(cluster, test, column, form,    round, numbers) {
    if (figures[cluster, test, 1, column] == "-") return "-"
    for (round = 1; round <= rounds[cluster, test]; round++) numbers[round] = figures[cluster, test, round, column] + 0
    return sprintf(form, median(numbers, round - 1))
}
function summarize(    row, at, number, cluster, test, parts, round, wrong) {
    row = "| %-11s | %-15s | %-14s | %8s | %7s | %7s | %5s | %6s | %7s |\n"
    printf "\n" row, "case", "store", "test", "a second", "p50 ms", "p99 ms", "wrong", "CPU µs", "written"
    printf row, "---", "---", "---", "---:", "---:", "---:", "---:", "---:", "---:"
    for (at = 1; at <= cluster_count; at++) for (number = 1; number <= test_count; number++) {
        cluster = clusters[at]
        test = tests[number]
        if (!rounds[cluster, test]) continue
        split(cluster, parts, " ")
        wrong = 0
        for (round = 1; round <= rounds[cluster, test]; round++) wrong += figures[cluster, test, round, WRONG]
        printf row, parts[1], parts[2], test, typical(cluster, test, RATE, "%.0f"), typical(cluster, test, 6, "%.2f"),
            typical(cluster, test, 7, "%.2f"), wrong, typical(cluster, test, 9, "%.0f"), typical(cluster, test, 10, "%.1f")
    }
}
function ratio(ours, other, test) { return quotient(ours, test, other, test, RATE) }
function quotient(ours, test, other, other_test, column,    round, numbers) {
    if (!rounds[ours, test] || !rounds[other, other_test]) return "-"
    for (round = 1; round <= rounds[ours, test]; round++)
        numbers[round] = figures[ours, test, round, column] / figures[other, other_test, round, column]
    return sprintf("%.2f", median(numbers, round - 1))
}
function compare_one(ours, other) {
    if (ours == other || !(ours in rounds) || !(other in rounds)) return
    printf RATIOS, ours, other, ratio(ours, other, "set"), ratio(ours, other, "get"), ratio(ours, other, "mixed"), ratio(ours, other, "scan")
}
# MatrixKV over each store of a case that is asked in the same way, and over etcd on shared connections. Then each case over the one before it
# in size.
function compare(    at, parts) {
    RATIOS = "| %-23s | %-21s | %5s | %5s | %5s | %5s |\n"
    printf RATIOS, "requests a second of", "over those of", "set", "get", "mixed", "scan"
    printf RATIOS, "---", "---", "---:", "---:", "---:", "---:"
    for (at = 1; at <= cluster_count; at++) {
        split(clusters[at], parts, " ")
        if (parts[2] ~ /^matrixkv-/) continue
        compare_one(parts[1] " matrixkv", clusters[at])
        if (parts[2] !~ /-shared$/) continue
        compare_one(parts[1] " matrixkv-rust", clusters[at])
        compare_one(parts[1] " matrixkv-shared", clusters[at])
    }
    # etcd has no shards, and the same keys in the case "small".
    compare_one("shards matrixkv", "small etcd-grpc")
    compare_one("shards matrixkv", "small etcd-shared")
    compare_one("shards matrixkv-rust", "small etcd-shared")
    compare_one("shards matrixkv-shared", "small etcd-shared")
    compare_one("etcd-api matrixkv-grpc-shared", "small etcd-shared")
    for (at = 1; at <= cluster_count; at++) {
        split(clusters[at], parts, " ")
        if (parts[1] != "slow") compare_one(clusters[at], (parts[1] == "ten-million" ? "million " : "small ") parts[2])
    }
}
# Each transaction of MatrixKV over its plain set with as many connections, and over the same transaction of etcd.
function compare_transactions(    row, ours, at, test, plain) {
    row = "| %-9s | %12s | %12s | %19s | %21s |\n"
    ours = "txn matrixkv"
    printf row, "test", "CPU over set", "p50 over set", "rate over etcd-grpc", "rate over etcd-shared"
    printf row, "---", "---:", "---:", "---:", "---:"
    for (at = 1; at <= test_count; at++) {
        test = tests[at]
        if (test !~ /^txn/) continue
        plain = test == "txn-hot" ? "" : test ~ /-1$/ ? "set-1" : "set"
        printf row, test, quotient(ours, test, ours, plain, CPU), quotient(ours, test, ours, plain, P50),
            ratio(ours, "txn etcd-grpc", test), ratio(ours, "txn etcd-shared", test)
    }
    if (cluster_count > txn_count) print ""
}
