#!/usr/bin/env bash
# Measures every table of docs/reference/benchmarks.md and the figures of README.md, and writes each as soon as it is measured. A
# measurement that fails does not stop the others. Takes less than an hour on two cores, which must be idle. Needs 30 GB of disk, curl, jq,
# and the packages libnghttp2-dev and python3-venv.
#   tests/bench/benchmarks.sh [PART...]   repeats only these parts, if the page is of the same commit, machine and options. The part
#                                         etcd-api states its own, and so can always be repeated
#   MATRIXKV=FILE RUST_CLIENT=FILE        builds of this commit, of the server and of rust_client.rs; else cargo builds them
#   ETCD=FOLDER                           the etcd to compare with, instead of the newest one of Debian unstable
#   ROUNDS=N                              rounds of the tables with ratios to etcd (default 3); failover has ten kills for each
#   LASTS=N                               seconds of each measurement, instead of 2 to 8
# KEYS of bulk.sh, NODES of scale.sh, WATCHERS and IDLE of watches.sh, and the options of etcd-list.sh pass through.
set -euo pipefail
cd "$(dirname "$0")/../.."
PAGE=docs/reference/benchmarks.md
PARTS=(failover throughput etcd-api txn watches bulk scale etcd-list)
for part in "$@"; do
    [[ " ${PARTS[*]} " == *" $part "* ]] || { echo "there is no part \"$part\", only: ${PARTS[*]}" >&2 && exit 2; }
done
[ $# -eq 0 ] && parts=("${PARTS[@]}") || parts=("$@")

work=$(mktemp -d)
trap 'rm -r "$work"' EXIT
trap 'exit 1' INT TERM
if [ -z "${MATRIXKV:-}" ]; then cargo build --release --bin matrixkv; fi
ETCD=${ETCD:-$(bash tests/bench/newest-etcd.sh)}
command="just benchmarks"
for option in ROUNDS LASTS KEYS RATE OLD NODES WATCHERS IDLE MEGABYTES VALUE_BYTES MEMORY_MB; do
    [ -z "${!option:-}" ] || command="$option=$(printf %q "${!option}") $command"
done
export ETCD ROUNDS=${ROUNDS:-3}

insert() { bash tests/bench/insert.sh "$@"; }
conditions=$(PATH=$ETCD:$PATH bash tests/bench/conditions.sh "$command" "" etcd)
if [ $# -eq 0 ]; then
    insert conditions <<<"$conditions"
elif [ "$*" != etcd-api ] && ! grep -qxF "$conditions" $PAGE; then
    printf 'the other tables were not measured as these would be, so run all parts:\n%s\n' "$conditions" >&2
    exit 2
fi

# from_script NAME: the output of NAME.sh goes to the mark NAME. A script that judges a bound prints its table before it fails.
from_script() {
    local status=0
    bash "tests/bench/$1.sh" | tee "$work/table" || status=$?
    [ ! -s "$work/table" ] || insert "$1" <"$work/table" || return
    return $status
}
# from_bench MARK...: one run of bench.sh gives the tables of these marks.
from_bench() {
    local mark
    ROWS=$work/rows bash tests/bench/bench.sh || return
    for mark in "$@"; do
        awk -v mark="$mark" -f tests/bench/bench.awk -f tests/bench/tables.awk "$work/rows" >"$work/table" || return
        insert "$mark" <"$work/table" || return
    done
}
# Copies the headline figures from the page, once it has them all.
write_readme() {
    awk -F ' *[|] *' '
        $4 == "times etcd" { test = $2 }
        NF == 0 { test = "" }
        { figures[test, $2] = sprintf("%s | %.1f", $3, $4) }
        $2 == "put, 256 callers" { figures["writes", "etcd API"] = sprintf("%s | %.1f", $3, $5) }
        $2 == "get, 256 callers" { figures["reads", "etcd API"] = sprintf("%s | %.1f", $3, $5) }
        $2 ~ /kills of the leader$/ { failover = "median " $3 " ms, maximum " $4 " ms" }
        function row(title, name) {
            if (!failover || !(("writes", name) in figures)) exit 1
            printf "| %s | %s | %s |\n", title, figures["writes", name], figures["reads", name]
        }
        END {
            print "| 20,000 keys | writes per second | times etcd | linearizable reads per second | times etcd |\n|---|---:|---:|---:|---:|"
            row("Rust client", "Rust client")
            row("plain HTTP", "HTTP")
            row("etcd\047s API", "etcd API")
            row("Rust client, 1,000 shards", "Rust client, 1,000 shards")
            print "\nFailover, from `kill -9` of a leader to the next write: " failover "."
        }' $PAGE >"$work/readme" || return 0
    insert figures README.md <"$work/readme"
}
measure() {
    case $1 in
        failover) KILLS=$((10 * ROUNDS)) from_script failover && write_readme ;;
        throughput)
            LASTS=${LASTS:-4} CASES="small shards" TESTS="set get scan set-1 get-1" \
                STORES="matrixkv matrixkv-rust matrixkv-shared etcd-shared" from_bench bench && write_readme
            ;;
        etcd-api)
            LASTS=${LASTS:-4} CASES="small etcd-api" TESTS="set get set-1 update" STORES="matrixkv-grpc-shared etcd-shared" from_bench etcd-api &&
                PATH=$ETCD:$PATH bash tests/bench/conditions.sh "$command etcd-api" "$ROUNDS" etcd | insert etcd-api-conditions && write_readme
            ;;
        txn)
            LASTS=${LASTS:-2} CASES=txn TESTS="set txn-one txn-two txn-hot txn-one-1 txn-two-1" STORES="matrixkv etcd-shared" from_bench txn
            ;;
        watches) LASTS=${LASTS:-4} from_script watches ;;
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
