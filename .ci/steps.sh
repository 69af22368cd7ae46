# Sourced by `run` and `soak`: each step says what it runs and how long it took, and the last line counts them. A step that fails
# does not stop the others, unless they need what it makes.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
# An exported RUSTFLAGS would replace the workspace's own, see .cargo/config.toml.
unset RUSTFLAGS
export CARGO_TERM_COLOR=never
# Histories of other stores, where they lie beside this clone; the tests say aloud when they do not.
if [ -d ../shared/histories ]; then
    MATRIXKV_HISTORIES=$(realpath ../shared/histories)
    export MATRIXKV_HISTORIES
fi

passed=0 failed=0 skipped=0 tests_skipped=0
summary=() failures=()
# The end of what a failed step printed is shown once more at the end of the log.
TAIL_LINES=40
outputs=$(mktemp -d)
trap 'rm -rf "$outputs"' EXIT
declare -A pids limits beginnings commands

# step NAME MINUTES COMMAND...: status 77 counts as skipped, anything else but 0 as failed.
step() {
    begin "$@"
    judge "$1"
}

# begin NAME MINUTES COMMAND...: starts a step, which runs beside the next ones until `judge NAME`.
begin() {
    local name=$1 minutes=$2
    shift 2
    : >"$outputs/$name"
    # Into a file that is shown as it grows, not through a pipe: a process that is left behind may hold that for ever.
    timeout --kill-after=20s "${minutes}m" "$@" >"$outputs/$name" 2>&1 &
    pids[$name]=$! limits[$name]=$minutes beginnings[$name]=$SECONDS commands[$name]=$*
}

judge() {
    local name=$1 status=0
    local pid=${pids[$name]} minutes=${limits[$name]} began=${beginnings[$name]} output=$outputs/$name
    printf '\n=== %s: %s\n' "$name" "${commands[$name]}"
    tail --follow --lines=+1 --pid="$pid" "$output"
    wait "$pid" || status=$?
    local verdict=FAILED note="" tests
    case $status in
        0)
            verdict=passed passed=$((passed + 1))
            # Tests that cannot run on this machine say why, and the harness counts them as passed. Those that `soak` runs are
            # skipped here too; those that `run` keeps for its next step are not.
            tests=$(grep -cE 'skipped: |ignored, .*run by .just soak' "$output" || true)
            [ "$tests" -eq 0 ] || note=": $tests of its tests skipped"
            tests_skipped=$((tests_skipped + tests))
            ;;
        77) verdict=SKIPPED && skipped=$((skipped + 1)) && note=": what it needs is not on this machine" ;;
        124 | 137) failed=$((failed + 1)) && note=": not done within $minutes minutes" ;;
        *) failed=$((failed + 1)) && note=": status $status" ;;
    esac
    summary+=("$(printf '%-8s %5d s  %s%s' "$verdict" $((SECONDS - began)) "$name" "$note")")
    printf '=== %s\n' "${summary[-1]}"
    [ "$verdict" != FAILED ] && return 0
    failures+=("--- the end of what \"$name\" printed"$'\n'"$(tail -n "$TAIL_LINES" "$output" | cut -c1-600)")
    return 1
}

# STEP || fail_at_end: the later steps still run. `judge` has counted the failure, so `finish` exits with status 1.
fail_at_end() { :; }

finish() {
    printf '\n'
    [ "${#failures[@]}" -eq 0 ] || printf '%s\n' "${failures[@]}"
    printf '%s\n' "${summary[@]}"
    printf '%-8s %5d s  %s\n' took "$SECONDS" "all steps"
    printf '%s passed, %s failed, %s skipped; %s tests skipped\n' "$passed" "$failed" "$skipped" "$tests_skipped"
    [ "$failed" -eq 0 ] && exit 0
    exit 1
}
