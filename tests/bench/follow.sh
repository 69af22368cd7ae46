#!/usr/bin/env bash
# The rate of 256 writers without and with `ctl backup --follow`, in two clusters that take turns. Needs the release binary and cc.
#   ROUNDS=N LASTS=N   the rounds, of three turns for each cluster, and the seconds of a turn (default 3 and 10)
set -euo pipefail
cd "$(dirname "$0")/../.."
# shellcheck source=tests/bench/stores.sh
. tests/bench/stores.sh
store=matrixkv keys=20000
# The numbers from 100 on belong to no node.
backup=100
build_client matrixkv http
for name in alone followed; do
    new_cluster $name
    start_store
    load_keys
done
launch $backup "$binary" ctl --node "$(each http | paste -sd ,)" backup "$work/series" --follow
within 60 "the first full backup is complete" grep -q 'can be restored' "$work/node$backup.log"

# The speed of a machine drifts by more than a backup costs, so the turns are many and short.
for _ in $(seq $((3 * ${ROUNDS:-3}))); do
    for name in alone followed; do
        use_cluster $name
        await_calm
        nodes_before=$(each cpu_of | sum) backup_before=$(cpu_of $backup)
        result=$(ask set 256 "${LASTS:-10}")
        echo "$result $(($(each cpu_of | sum) - nodes_before)) $(($(cpu_of $backup) - backup_before))" >>"$work/$name"
    done
done
! grep warning "$work/node$backup.log" >&2 || fail "the backup has not kept up"

printf '| 256 writers | per second | times without | p99 ms | CPU µs per write, nodes | CPU µs per write, backup | errors |\n'
printf '|---|---:|---:|---:|---:|---:|---:|\n'
awk 'FNR == 1 { row++ }
    { writes[row] += $1; rate[row] += $2; p99[row] += $4; errors[row] += $5; nodes[row] += $6; backup[row] += $7; turns = FNR }
    END {
        for (row = 1; row <= 2; row++) {
            printf "| %s | %.0f | %.2f | %.1f | %.1f | %s | %d |\n", row == 1 ? "without a backup" : "with `--follow`", rate[row] / turns,
                rate[row] / rate[1], p99[row] / turns, 1e4 * nodes[row] / writes[row],
                row == 1 ? "" : sprintf("%.1f", 1e4 * backup[row] / writes[row]), errors[row]
        }
    }' "$work/alone" "$work/followed"
