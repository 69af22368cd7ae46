# Turns the lines that the measuring scripts print into Markdown tables: one of latencies, and one of all other figures.
# The lines of `matrixkv-sim prophet` are released output, so they are translated here instead of changed.
# A line that no rule knows is kept below the tables, with a warning, so that a long measurement is never lost.
BEGIN { columns = 1; heading[1] = "value" }
!NF { next }
{ gsub(/  +/, " "); read_numbers($0) }

/: p50 .* p99\.9 / { sub(/: p50/, ": half within"); sub(/p99\.9/, "99.9 % within"); sub(/p99/, "99 % within") }
/: half within .* 99\.9 % within / { latency(); next }
/^(around [0-9]+ splits|otherwise) none$/ { next }
/^[0-9]+ clients, .* requests a second for / {
    load = ", at " n[4] " requests/s"
    figure("clients / keys / bytes per value" load, n[1] " / " n[2] " / " n[3])
    figure("duration" load, n[5] " s")
    figure("retries" load, n[6])
    figure("shards before / after" load, n[7] " / " n[8])
    next
}

# merges.sh
/^deleting the keys of / { figure("time to delete the keys of " n[1] " shards", n[2] " ms"); next }
/^[0-9]+ shards are left / {
    figure("shards left " n[2] " s later, with a `merge-after` of " n[3] " s", n[1])
    figure("concurrent writes, all successful", n[4])
    next
}

# cuts.sh
/^cuts of / {
    figure("cuts of " n[1] " shards, begun / refused", n[2] " / " n[3])
    figure("time to begin a cut, p50", n[4] " ms")
    figure("time to begin a cut, maximum", n[5] " ms")
    next
}

# failover.sh; readme.sh reads the two rows that begin with "failover".
/^memory of the largest node after / { figure(substr($0, 1, index($0, ":") - 1), $(NF - 1) " MB"); next }
/^kill -9 of the leader / {
    figure("failover, median of " n[2] " kills", n[3] " ms")
    figure("failover, maximum of " n[2] " kills", n[4] " ms")
    next
}

# large.sh
/memory of the largest node .* all folders / {
    when = /^all keys are in/ ? "after loading" : "at the end"
    figure("memory of the largest node " when, n[1] " MB")
    figure("size of all data folders " when, n[2] " MB")
    if (3 in n) figure("longest sync of another process on the same disk", n[3] " ms")
    next
}
/^node[0-9] is ready / { figure("time from `kill -9` until the restarted node is ready", n[2] " ms"); next }

# fill.sh
/: done after / {
    event = substr($0, 1, index($0, ":"))
    figure(event " time until done", $(NF - 4) " ms")
    figure(event " size of its data folder", $(NF - 1) " MB")
    next
}

# figures.sh
/^idle: / { figure("CPU of four idle nodes together, with " n[2] " shards", n[1] " % of one core"); next }
/^memory of all four: / {
    figure("memory of four nodes after a restart, with " n[2] " / " n[4] " shards", n[1] " / " n[3] " KiB")
    figure("memory of four nodes before that restart, with " n[4] " shards", n[5] " KiB")
    figure("memory per replica", n[6] " KiB")
    next
}
/^every shard answers / { figure("time from `kill -9` until a key of every shard has been read", n[1] " ms"); next }
/^every shard has three voters / {
    figure("time from `kill -9` until every shard has three voters, including a down-time of " n[2] " s", n[1] " ms")
    next
}

# prophet.sh: a column for each size of the cluster.
/^[0-9]+ stores, / {
    columns = ++clusters
    heading[columns] = n[2] " shards"
    figure("stores", n[1])
    figure("heartbeat interval of a shard", n[3] " s")
    next
}
/^heartbeats a second and core / { figure("heartbeats per second of one core", n[1]); next }
/^load of these heartbeats / { figure("CPU for heartbeats, of one core", sprintf("%.1f %%", 100 * n[1])); next }
/^longest turn / { figure("longest turn", n[1] " ms"); next }
/^a store is lost: / { phase("from the loss of a store to the first repair"); next }
/^all its shards repaired / { phase("repair of all its shards"); next }
/^a store is added: / { phase("rebalancing onto a new store"); next }
/^answer with all routes / { figure("time to list all routes", n[1] " ms"); next }
/^memory, with simulated stores / {
    figure("memory, including the simulated stores", n[1] " MiB")
    figure("memory added by the first heartbeats", n[2] " MiB")
    next
}

# backup.sh
/^the backup [0-9]+ keys / {
    figure("keys / shards in the backup", n[1] " / " n[2])
    figure("size of the backup", n[3] " MB")
    figure("duration of the backup", n[4] " s")
    next
}

{
    print "tables.awk has no rule for: " $0 >"/dev/stderr"
    unknown = unknown "\n" $0 "\n"
}

END {
    if (latencies) {
        print "| requests |" (has_counts ? " count |" : "") " p50 ms | p99 ms | p99.9 ms | maximum ms |"
        print "|---|" (has_counts ? "---:|" : "") "---:|---:|---:|---:|" latencies
        if (rows) print ""
    }
    if (rows) {
        printf "| measurement |"
        for (column = 1; column <= columns; column++) printf " %s |", heading[column]
        printf "\n|---|"
        for (column = 1; column <= columns; column++) printf "---:|"
        for (row = 1; row <= rows; row++) {
            printf "\n| %s |", names[row]
            for (column = 1; column <= columns; column++) printf " %s |", values[names[row], column]
        }
        print ""
    }
    printf "%s", unknown
}

# Puts the numbers of the text into n[1], n[2] and so on, as they are written.
function read_numbers(text,    count) {
    split("", n)
    while (match(text, /[0-9]+([.][0-9]+)?/)) {
        n[++count] = substr(text, RSTART, RLENGTH)
        text = substr(text, RSTART + RLENGTH)
    }
}

function figure(name, value) {
    if (!((name, 1) in values)) names[++rows] = name
    values[name, columns] = value
}

function phase(name) { figure(name ", simulated time / Prophet's working time", n[1] " / " n[2] " s") }

# The line is "LABEL [COUNT[, N failed]]: half within P50 ms, 99 % within P99 ms, 99.9 % within P999 ms, the longest MAX ms".
function latency(    colon, label, count) {
    colon = index($0, ": half within")
    label = substr($0, 1, colon - 1)
    if (match(label, / [0-9]+(, [0-9]+ failed)?$/)) {
        has_counts = 1
        count = substr(label, RSTART) " |"
        label = substr(label, 1, RSTART - 1)
    }
    sub(/^around/, "writes around", label)
    sub(/^otherwise/, "writes between splits", label)
    read_numbers(substr($0, colon))
    latencies = latencies sprintf("\n| %s%s |%s %s | %s | %s | %s |", label, load, count, n[1], n[3], n[5], n[6])
}
