# shellcheck shell=bash
# Sourced by scripts that disturb a cluster: a client that writes new keys all the time, and sends each again to the next
# node until one acknowledges it. They have `$work` and `fail`.
writer='' writer_nodes=()
# The longest time for one key, and for all of them.
WRITER_GIVES_UP_SECONDS=30 WRITER_SECONDS_MAX=1800

write_steadily() {
    local key=0 tries=0 began end=$((SECONDS + WRITER_SECONDS_MAX))
    while [ ! -e "${work:?}/writer.stop" ] && [ $SECONDS -lt $end ]; do
        key=$((key + 1)) began=$SECONDS
        until curl -fsS -m 6 -X PUT -d "v$key" "http://${writer_nodes[tries++ % ${#writer_nodes[@]}]}/kv/k$key" >/dev/null; do
            [ $((SECONDS - began)) -lt $WRITER_GIVES_UP_SECONDS ] || return 1
            sleep 0.1
        done
        printf 'k%s\tv%s\n' $key $key
        sleep 0.02
    done
    [ -e "$work/writer.stop" ]
}

# begin_writer HOST:PORT...
begin_writer() {
    writer_nodes=("$@")
    write_steadily >"$work/writer.rows" 2>"$work/writer.retries" &
    writer=$!
}

kill_writer() { [ -z "$writer" ] || kill "$writer" 2>/dev/null || true; }

# judge_writer COMMAND...: ends the client, and looks for each of its keys in the rows that the command prints.
judge_writer() {
    touch "$work/writer.stop"
    wait "$writer" || fail "the client gave up: $(tail -n 3 "$work/writer.retries")"
    writer=''
    local written lost
    written=$(wc -l <"$work/writer.rows")
    [ "$written" -ge 100 ] || fail "only $written keys were written"
    "$@" | sort >"$work/writer.found"
    lost=$(sort "$work/writer.rows" | comm -23 - "$work/writer.found")
    [ -z "$lost" ] || fail "acknowledged writes are lost: $lost"
    echo "$written writes, $(wc -l <"$work/writer.retries") retries, no error and no loss"
}
