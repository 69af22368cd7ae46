#!/usr/bin/env bash
# Three nodes of MatrixKV and three of etcd in turn, on this machine, with the same requests: random keys of 20,000, values
# of 64 to 1,024 bytes, linearizable reads, every answer checked. Needs the release binary and the Debian packages below.
# Other work on the machine shows in the figures, so compare only what one run measured.
#   ROUNDS=N          how often each store has its turn (default 3)
#   LASTS=N           seconds of each measurement (default 8)
#   CONNECTIONS=...   numbers of connections (default "1 64 256")
#   OPS=...           some of "set get"
#   STORES=...        some of "matrixkv etcd etcd-grpc" (default: all); the first is compared with each other.
#                     `matrixkv=PATH` is a binary of its own, `matrixkv-split` has a thousand shards. `etcd-grpc` has one key
#   SYNC_MS=N         each sync takes N ms longer, as on a slow disk. etcd makes its own system calls and does not notice, so
#                     only MatrixKV is measured
#   WRITE=NAME        puts the medians into docs/benchmarks.md at the mark NAME; for `bench` also a plot into docs/bench.svg
set -euo pipefail
cd "$(dirname "$0")/../.."
packages="wrk etcd-server nghttp2-client"
binary=${MATRIXKV:-target/release/matrixkv}
rounds=${ROUNDS:-3}
# The command as the page shows it.
command="just bench"
for name in WRITE LASTS CONNECTIONS OPS STORES SYNC_MS; do
    value=${!name:-}
    [[ $value != *' '* ]] || value="\"$value\""
    [ -z "$value" ] || command="$name=$value $command"
done
work=$(mktemp -d)
pids=()
stop_all() {
    for pid in ${pids[@]+"${pids[@]}"}; do kill -9 "$pid" 2>/dev/null || true; done
    wait 2>/dev/null || true
    pids=()
    rm -rf "$work"/node?
}
trap 'stop_all; rm -rf "$work"' EXIT
trap 'exit 1' INT TERM
fail() { echo "FAILED: $*" >&2; tail -n 5 "$work"/*.log >&2 2>/dev/null || true; exit 1; }
say() { :; }
. tests/support/within.sh
. tests/bench/stores.sh

# CPU of all nodes, in hundredths of a second.
cpu() { cat $(printf '/proc/%s/stat ' "${pids[@]}") | awk '{ sum += $14 + $15 } END { print sum }'; }
# run STORE OP CONNECTIONS SECONDS: requests a second, latencies, errors, server CPU a request in µs.
run() {
    local before found
    before=$(cpu)
    found=$("ask_$1" "$2" "$3" "$4") && [ -n "$found" ] || fail "no result of $1"
    echo "$found $(($(cpu) - before))" | awk '{ printf "%s %s %s %s %s %.0f\n", $2, $3, $4, $5, $6, $7 * 10000 / $1 }'
}

slow=()
if [ -n "${SYNC_MS:-}" ]; then
    STORES=${STORES:-matrixkv}
    cc -shared -fPIC -o "$work/slow-sync.so" tests/bench/slow-sync.c
    slow=(env "SYNC_MS=$SYNC_MS" "LD_PRELOAD=$work/slow-sync.so")
fi
stores=()
for store in ${STORES:-matrixkv etcd etcd-grpc}; do
    needed=$(tools "${store%%=*}")
    for tool in $needed; do
        command -v "$tool" >/dev/null && continue
        echo "LEFT OUT: $store, since there is no $tool here: apt-get install $packages" >&2
        continue 2
    done
    stores+=("$store")
done
[ ${#stores[@]} -gt 0 ] || fail "nothing is left to measure"

table=$work/table
row() { printf '| %-14s | %-3s | %5s | %8s | %7s | %7s | %7s | %5s | %6s |\n' "$@" | tee -a "$table"; }
row store "" conns "a second" "p50 ms" "p99 ms" "99.9 ms" wrong "CPU µs"
row --- --- ---: ---: ---: ---: ---: ---: ---:
for _ in $(seq "$rounds"); do
    for store in "${stores[@]}"; do
        kind=${store%%=*} program=$binary
        [ "$kind" = "$store" ] || program=${store#*=}
        "start_$kind" "$program"
        BENCH_LOAD=1 run "${kind%-grpc}" set 48 $((20 + ${SYNC_MS:-0})) >/dev/null
        for op in ${OPS:-set get}; do
            for connections in ${CONNECTIONS:-1 64 256}; do
                read -r rate p50 p99 p999 wrong cpu < <(run "$kind" $op "$connections" "${LASTS:-8}")
                row "$store" $op "$connections" "$rate" "$p50" "$p99" "$p999" "$wrong" "$cpu"
            done
        done
        stop_all
    done
done
peers=()
[[ " ${stores[*]}" != *" etcd"* ]] || peers=(etcd)
echo
{
    bash tests/bench/conditions.sh "$command" "$rounds" ${peers[@]+"${peers[@]}"}
    echo
    awk -f tests/bench/bench.awk "$table"
} | tee "$work/medians"
[ "${WRITE:-}" != bench ] || awk -v plot=1 -f tests/bench/bench.awk "$table" >docs/bench.svg
[ -z "${WRITE:-}" ] || bash tests/bench/insert.sh "$WRITE" <"$work/medians"
[ "${WRITE:-}" != bench ] || bash tests/bench/readme.sh
