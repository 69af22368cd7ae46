#!/usr/bin/env bash
# Measures every table of docs/reference/benchmarks.md and the figures of README.md, and writes each as soon as it is measured. A
# measurement that fails does not stop the others. Takes about an hour on two cores, which must be idle. Needs 30 GB of disk, curl, jq,
# and the packages libnghttp2-dev, protobuf-compiler, libprotobuf-dev and python3-venv.
#   tests/bench/benchmarks.sh [PART...]   only these parts. The part "figures" has the README's table, and takes about eleven minutes
#   MATRIXKV=FILE RUST_CLIENT=FILE        builds of this commit, of the server and of rust_client.rs; else cargo builds them
#   ETCD=FOLDER                           the etcd to compare with, instead of that of Debian 13; in "figures", beside Debian's
#   ROUNDS=N                              rounds of the tables with ratios to etcd (default 3, in "figures" 4);
#                                         failover has ten kills, ten freezes and ten hung disks for each
#   LASTS=N                               seconds of each measurement, instead of 2 to 8
# KEYS of bulk.sh and etcd-distance.sh, NODES of scale.sh, WATCHERS and IDLE of watches.sh, and the options of etcd-list.sh pass through.
# The parts "beyond-memory" and "large-data" need no etcd, and have their own options only if their scripts are run directly.
set -euo pipefail
cd "$(dirname "$0")/../.."
PARTS=(figures failover throughput etcd-api etcd-distance txn watches bulk follow scans scale etcd-list beyond-memory large-data)
for part in "$@"; do
    [[ " ${PARTS[*]} " == *" $part "* ]] || { echo "there is no part \"$part\", only: ${PARTS[*]}" >&2 && exit 2; }
done
[ $# -eq 0 ] && parts=("${PARTS[@]}") || parts=("$@")

work=$(mktemp -d)
trap 'rm -r "$work"' EXIT
trap 'exit 1' INT TERM
if [ -z "${MATRIXKV:-}" ]; then cargo build --release -p matrixkv --bin matrixkv --bench rust-client; fi
[[ "${parts[*]}" =~ ^(beyond-memory ?|large-data ?|scans ?)+$ ]] || ETCD=${ETCD:-$(bash tests/bench/newest-etcd.sh trixie)}
command="just benchmarks"
for option in ROUNDS LASTS KEYS RATE OLD NODES WATCHERS IDLE MEGABYTES VALUE_BYTES MEMORY_MB; do
    [ -z "${!option:-}" ] || command="$option=$(printf %q "${!option}") $command"
done
rounds_of_figures=${ROUNDS:-4}
export ETCD ROUNDS=${ROUNDS:-3}

insert() { bash tests/bench/insert.sh "$@"; }
# publish MARK ROUNDS [etcd]: $work/table goes to this mark, below the line that says how the present part was measured.
publish() {
    local conditions
    conditions=$(PATH=${ETCD:+$ETCD:}$PATH bash tests/bench/conditions.sh "$command $part" "${@:2}") || return
    printf '%s\n\n' "$conditions" | cat - "$work/table" | insert "$1"
}

# from_script NAME [etcd]: the output of NAME.sh goes to the mark NAME. A script that judges a bound prints its table before it fails.
from_script() {
    local status=0
    bash "tests/bench/$1.sh" | tee "$work/table" || status=$?
    [ ! -s "$work/table" ] || publish "$1" "" "${2:-}" || return
    return $status
}
# from_bench MARK...: one run of bench.sh gives the tables of these marks.
from_bench() {
    local mark
    ROWS=$work/rows bash tests/bench/bench.sh || return
    for mark in "$@"; do
        awk -v mark="$mark" -f tests/bench/bench.awk -f tests/bench/tables.awk "$work/rows" >"$work/table" || return
        publish "$mark" "$ROUNDS" etcd || return
    done
}
measure_figures() {
    ROUNDS=$rounds_of_figures bash tests/bench/figures.sh | tee "$work/rows" || return
    python3 tests/bench/figures.py page <"$work/rows" >"$work/table" && publish figures "$rounds_of_figures" || return
    python3 tests/bench/figures.py readme <"$work/rows" >"$work/table" && insert figures README.md <"$work/table"
}
measure_failover() {
    KILLS=$((10 * ROUNDS)) from_script failover || return
    awk -F ' *[|] *' '/kills/ { print "- Failover after `kill -9` of a leader: median " $3 " ms, maximum " $4 " ms." }
        /freezes/ { print "- Failover after a freeze (SIGSTOP), which resembles a lost machine: median " $3 " ms, maximum " $4 " ms." }' \
        "$work/table" | insert failover README.md
}
measure_beyond_memory() {
    python3 tests/bench/beyond_memory.py | tee "$work/table" && publish beyond-memory 1 || return
    awk -F ' *[|] *' '$2 == "random gets" {
        print "- Random gets with ten times as much data as memory, on modelled disks with 1 ms reads: " $3 "."
    }' "$work/table" | insert beyond-memory README.md
}
measure() {
    case $1 in
        figures) measure_figures ;;
        failover) measure_failover ;;
        beyond-memory) measure_beyond_memory ;;
        large-data) python3 -B tests/bench/large_data.py | tee "$work/table" && publish large-data 1 ;;
        throughput)
            LASTS=${LASTS:-4} CASES="small shards" TESTS="set scan set-1 get-1" STORES="matrixkv matrixkv-rust etcd-shared" from_bench bench
            ;;
        etcd-api)
            LASTS=${LASTS:-4} CASES="small etcd-api" TESTS="set-1 update" STORES="matrixkv-grpc-shared etcd-shared" from_bench etcd-api
            ;;
        txn)
            LASTS=${LASTS:-2} CASES=txn TESTS="set txn-one txn-two txn-hot txn-one-1 txn-two-1" STORES="matrixkv etcd-shared" from_bench txn
            ;;
        watches) LASTS=${LASTS:-4} from_script watches etcd ;;
        bulk | etcd-distance) from_script "$1" etcd ;;
        scale) LASTS=${LASTS:-8} from_script scale ;;
        *) from_script "$1" ;;
    esac
}

failed=()
for part in "${parts[@]}"; do
    began=$SECONDS
    measure "$part" || failed+=("$part")
    echo "$part has taken $((SECONDS - began)) s"
done
[ ${#failed[@]} -eq 0 ] || { echo "FAILED: ${failed[*]}. A part that has printed no table keeps that of an earlier run." >&2 && exit 1; }
