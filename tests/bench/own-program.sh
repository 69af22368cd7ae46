#!/usr/bin/env bash
# The first build of a user's crate with the guide's profile, and the seeds of a small test in a CPU minute, for record.sh.
#   APP=FOLDER   builds in this new folder and keeps it, so that tests/soak/own-program.sh can use the build
set -euo pipefail
cd "$(dirname "$0")/../.."
. tests/support/own-crate.sh
SEEDS=200
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
app=${APP:-$folder/app}
mkdir "$app"
own_crate "$app"
export CARGO_TARGET_DIR=$app/target

# cpu_seconds COMMAND...: the user and system time of the command, which runs in the crate.
cpu_seconds() {
    local TIMEFORMAT='%U %S'
    (cd "$app" && { time "$@" >&3 2>&3; } 3>&2 2>"$folder/time") && awk '{ print $1 + $2 }' "$folder/time"
}
(cd "$app" && cargo fetch)
build=$(cpu_seconds cargo test --no-run --test programs)
run=$(MATRIXKV_SEED=0..$SEEDS cpu_seconds cargo test --test programs a_retry_with_a_receipt_pays_once)
awk -v build="$build" -v run="$run" -v seeds=$SEEDS 'BEGIN {
    print "| test | first build, CPU minutes | seeds in a CPU minute |\n|---|---:|---:|"
    printf "| payments during 15 s of faults | %.1f | %d |\n", build / 60, seeds * 60 / run
}' | tee -a "${FIGURES:-/dev/null}"
