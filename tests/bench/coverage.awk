# The report of coverage.sh, from LLVM's counts of lines in the format of lcov. `root` is the folder of the repository.

BEGIN {
    FS = "[:,]"
    PERCENT_MIN = 95
}

function indent(text) {
    match(text, /^ */)
    return RLENGTH
}

# Marks the lines of the file that only a planted bug runs: those of its statement.
function find_planted(path,    text, number, depth) {
    split("", planted)
    depth = -1
    while ((getline text <path) > 0) {
        number++
        if (depth >= 0 && (text == "" || indent(text) > depth)) {
            planted[number] = 1
            continue
        }
        if (depth >= 0 && text ~ /^ *}\);$/) planted[number] = 1
        depth = -1
        if (text ~ /^ *planted!\(/) {
            planted[number] = 1
            if (text !~ /;$/) depth = indent(text)
        }
    }
    close(path)
}

function end_range() {
    if (from) ranges = ranges " " from (to > from ? "-" to : "")
    from = 0
}

/^SF:/ {
    path = substr($0, 4)
    file = substr(path, length(root) + 1)
    is_counted = index(path, root "src/") == 1 && file !~ /^src\/(cli\/|service\/env\/real\/|base\/planted\/|base\/(log|disk\/memory)\.rs)/
    if (is_counted) find_planted(path)
    lines = missed = 0
    ranges = ""
}

/^DA:/ && is_counted && !($2 in planted) {
    lines++
    if ($3 > 0) {
        end_range()
    } else {
        missed++
        if (!from) from = $2
        to = $2
    }
}

/^end_of_record/ && is_counted {
    end_range()
    if (missed) printf "%s, %d of %d:%s\n", file, missed, lines, ranges
    all_lines += lines
    all_missed += missed
}

END {
    if (!all_lines) {
        print "the simulator has no counts for " root "src"
        exit 2
    }
    run = all_lines - all_missed
    printf "seeds %s run %d of %d lines outside cli and env/real: %.1f %%\n", seeds, run, all_lines, int(1000 * run / all_lines) / 10
    if (100 * run < PERCENT_MIN * all_lines) {
        print "That is less than " PERCENT_MIN " %."
        exit 1
    }
}
