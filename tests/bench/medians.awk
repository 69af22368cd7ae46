# Reads the figures of several rounds, a file for each, and prints them once: each number is the median of the numbers in its place.
# Lines belong together if they differ only in numbers and spaces. Of several such lines in a file, the n-th belongs to the n-th.
BEGIN { NUMBER = "[0-9]+([.][0-9]+)?" }
{
    words = $0
    gsub(NUMBER, "#", words)
    gsub(/ /, "", words)
    key = words SUBSEP (++copies[FILENAME, words])
    if (!(key in rounds)) {
        keys[++key_count] = key
        first[key] = $0
    }
    round = ++rounds[key]
    for (place = 1; match($0, NUMBER); place++) {
        figures[key, place, round] = substr($0, RSTART, RLENGTH)
        $0 = substr($0, RSTART + RLENGTH)
    }
}
END {
    for (at = 1; at <= key_count; at++) {
        rest = first[keys[at]]
        for (place = 1; match(rest, NUMBER); place++) {
            printf "%s%s", substr(rest, 1, RSTART - 1), median(keys[at], place)
            rest = substr(rest, RSTART + RLENGTH)
        }
        print rest
    }
}

# The median has as many decimals as the figures.
function median(key, place,    count, round, before, figure, sorted, point) {
    count = rounds[key]
    for (round = 1; round <= count; round++) {
        figure = figures[key, place, round]
        for (before = round - 1; before > 0 && sorted[before] + 0 > figure + 0; before--) sorted[before + 1] = sorted[before]
        sorted[before + 1] = figure
    }
    point = index(figure, ".")
    return sprintf("%." (point ? length(figure) - point : 0) "f", (sorted[int((count + 1) / 2)] + sorted[int(count / 2) + 1]) / 2)
}
