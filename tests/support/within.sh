# Sourced by scripts that wait for a cluster. They have `say` for a success, and `fail`, which ends them.
# within SECONDS WHAT COMMAND...: repeats the command until it succeeds.
within() {
    local end=$((SECONDS + $1)) what=$2
    shift 2
    until "$@" >/dev/null 2>&1; do
        [ $SECONDS -lt $end ] || fail "not so in time: $what"
        sleep 0.1
    done
    say "$what"
}
