# Reads the rows of bench.sh. Prints the median of each figure over the rounds, and the sum of wrong answers. Then it prints the first
# store's figures over each other's: the median of the rounds' ratios. With `-v plot=1` it prints an SVG plot of the requests a second.
BEGIN { FS = " *[|] *" }
NF == 11 && $3 ~ /^[sg]et$/ {
    if (!($2 in rounds)) stores[++store_count] = $2
    test = $3 " " $4
    if (!(test in seen)) tests[++test_count] = test
    seen[test]
    rounds[$2]
    round = ++rounds[$2, test]
    for (column = 5; column <= 10; column++) figures[$2, test, round, column] = $column
}
END {
    if (plot) draw()
    else {
        summarize()
        if (store_count > 1) compare()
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
function typical(store, test, column,    round, numbers) {
    for (round = 1; round <= rounds[store, test]; round++) numbers[round] = figures[store, test, round, column] + 0
    return median(numbers, round - 1)
}
function summarize(    at, number, store, test, parts, round, wrong) {
    print "| store          |     | conns | a second |  p50 ms |  p99 ms | 99.9 ms | wrong | CPU µs |"
    print "| ---            | --- |  ---: |     ---: |    ---: |    ---: |    ---: |  ---: |   ---: |"
    for (at = 1; at <= store_count; at++) for (number = 1; number <= test_count; number++) {
        store = stores[at]
        test = tests[number]
        split(test, parts, " ")
        wrong = 0
        for (round = 1; round <= rounds[store, test]; round++) wrong += figures[store, test, round, 9]
        printf "| %-14s | %-3s | %5d | %8.0f | %7.2f | %7.2f | %7.2f | %5d | %6.0f |\n", store, parts[1], parts[2], typical(store, test, 5),
            typical(store, test, 6), typical(store, test, 7), typical(store, test, 8), wrong, typical(store, test, 10)
    }
}
function ratio(store, test, column,    round, count, ours, other, numbers) {
    for (round = 1; round <= rounds[stores[1], test]; round++) {
        ours = figures[stores[1], test, round, column]
        other = figures[store, test, round, column]
        if (ours > 0 && other > 0) numbers[++count] = ours / other
    }
    return count ? sprintf("%.2f", median(numbers, count)) : "-"
}
function compare(    at, test, parts) {
    row = "| %-14s | %-3s | %5s | %8s | %6s | %6s | %6s |\n"
    printf "\n" row, stores[1] " to", "", "conns", "a second", "p50", "p99", "CPU"
    printf row, "---", "---", "---:", "---:", "---:", "---:", "---:"
    for (at = 2; at <= store_count; at++) for (test = 1; test <= test_count; test++) {
        split(tests[test], parts, " ")
        printf row, stores[at], parts[1], parts[2], ratio(stores[at], tests[test], 5), ratio(stores[at], tests[test], 6),
            ratio(stores[at], tests[test], 7), ratio(stores[at], tests[test], 10)
    }
}

# A group of bars for each operation and number of connections, a bar for each store: the median of the rounds.
function draw(    test, at, rates, most, y, parts, width, bar) {
    for (test = 1; test <= test_count; test++) for (at = 1; at <= store_count; at++) {
        rates[at, test] = typical(stores[at], tests[test], 5)
        if (rates[at, test] > most) most = rates[at, test]
    }
    y = 34 + test_count * (store_count * 18 + 14)
    printf "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 760 %d\" role=\"img\">", y
    print "<title>Requests a second</title><style>"
    print "text{font:12px system-ui,sans-serif;fill:#24292f}.paper{fill:#fff}.first{fill:#0969da}.other{fill:#8c959f}"
    print "@media(prefers-color-scheme:dark){text{fill:#e6edf3}.paper{fill:#0d1117}.first{fill:#4493f8}.other{fill:#6e7681}}"
    print "</style><rect class=\"paper\" width=\"760\" height=\"100%\" rx=\"6\"/>"
    print "<text x=\"260\" y=\"22\">requests a second</text>"
    y = 34
    bar = "<text x=\"250\" y=\"%d\" text-anchor=\"end\">%s</text>" \
        "<rect class=\"%s\" x=\"260\" y=\"%d\" width=\"%.1f\" height=\"14\"/><text x=\"%.1f\" y=\"%d\">%d</text>\n"
    for (test = 1; test <= test_count; test++) {
        split(tests[test], parts, " ")
        printf "<text x=\"12\" y=\"%d\">%s, %d connection%s</text>\n", y + 11, parts[1], parts[2], parts[2] == 1 ? "" : "s"
        for (at = 1; at <= store_count; at++) {
            width = 430 * rates[at, test] / most
            printf bar, y + 11, stores[at], at == 1 ? "first" : "other", y, width, 266 + width, y + 11, rates[at, test]
            y += 18
        }
        y += 14
    }
    print "</svg>"
}
