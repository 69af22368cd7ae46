#!/usr/bin/env bash
# The examples of docs/testing/your-program.md as a user has them: in Python, and in a crate outside of the checkout, which gets
# the last commit as a git dependency. That crate is a worker pool for plain tokio. It must fail with a planted mistake, shrink,
# replay, and pass 200 seeds without the mistake. Needs the release binaries, and python3.
#   tests/soak/own-program.sh [python] [rust]   the parts to run; both by default
#   APP=FOLDER                                  keeps the crate and its build there
set -euo pipefail
cd "$(dirname "$0")/../.."
. tests/support/own-crate.sh
parts=${*:-python rust}
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT

fail() {
    echo "$1" >&2
    exit 1
}

# must_fail REPORT COMMAND: the command of a shell must find the planted mistake. Its output goes to the file REPORT.
must_fail() {
    if bash -c "$2" 2>&1 | tee "$1"; then fail "the planted mistake passes: $2"; fi
    grep -q 'fails at .* booked twice' "$1" || fail "it fails for another reason: $2"
}

# verdict REPORT: the simulated time and the message of the failure.
verdict() { grep -m 1 -o 'fails at .*' "$1"; }

python_example() {
    target/release/matrixkv-sim chaos --seconds 0 -- python3 examples/payment.py --fixed
}

rust_examples() (
    app=${APP:-$folder/app}
    own_crate "$app"
    cd "$app"
    cargo test --test pool

    sed -i '/The planted mistake deletes this line/d' src/lib.rs
    must_fail "$folder/found" 'cargo test --test pool'
    read -r left drawn < <(sed -n 's/^\([0-9]*\) of its \([0-9]*\) planned faults.*/\1 \2/p' "$folder/found")
    ((0 < left && left < drawn)) || fail "shrinking has left $left of $drawn faults"
    must_fail "$folder/shrunk" "$(sed -n 's/^shrunk: *//p' "$folder/found")"
    [ "$(verdict "$folder/shrunk")" = "$(verdict "$folder/found")" ] || fail "the shrunk plan replays another run"
    must_fail "$folder/again" "$(sed -n 's/^again: *//p' "$folder/found")"

    cargo test --test programs
    MATRIXKV_SEED=0..200 cargo test --test programs -- once fencing catches_up
)

for part in $parts; do
    case $part in
        python) python_example ;;
        rust) rust_examples ;;
        *) fail "there is no part \"$part\"" ;;
    esac
done
echo "passed: $parts"
