#!/usr/bin/env bash
# An encrypted continuous backup goes to a real S3 server, while a bank makes transfers, and its nodes, the backup and the server are
# killed. A deleted prefix comes back as of ten seconds before, and the points around all kills have the bank's total. Then all disks are
# lost, and at most ten seconds of transfers with them. Needs the release binary, python3, age, and what tests/support/seaweedfs.sh needs.
set -euo pipefail
cd "$(dirname "$0")/../.."
# shellcheck source=tests/support/nodes.sh
. tests/support/nodes.sh
# shellcheck source=tests/support/seaweedfs.sh
. tests/support/seaweedfs.sh
export XDG_STATE_HOME=$work/state PYTHONDONTWRITEBYTECODE=1 PYTHONPATH=examples
series=s3://backups/bank
# The numbers from 100 on belong to no node.
backup=101 bank=102

# Restarts the command whenever it exits, as its service would, and logs each exit status. The command dies with this loop.
backup_service() {
    local status
    while true; do
        setpriv --pdeathsig KILL "$binary" ctl --node "$all" backup $series --follow --keep 1 --encrypt-to "$(age-keygen -y "$work/key")" &
        echo $! >"$work/backup.pid"
        wait $! && status=0 || status=$?
        echo $status >>"$work/exits"
        sleep 1
    done
}
restore() { ctl "$all" restore $series --identity "$work/key" "$@"; }
# has_point_after SECOND
has_point_after() { [ "$("$binary" ctl -o json backups $series | jq '.periods[-1].to | fromdate')" -gt "$1" ]; }
await_point() { within 90 "a new point can be restored" has_point_after $((EPOCHSECONDS + 1)); }
# audit PREFIX MOMENT: the bank under this prefix has all its money, and the transfers from ten seconds before that second up to it.
audit() { MATRIXKV_NODES=$all python3 tests/soak/clients/bank.py audit "$1" "$2" "$work/transfers" || fail "the bank under $1"; }

age-keygen -o "$work/key" 2>/dev/null
start_server
nodes=(0 1 2 3 4)
all+=,$(http 4)
start_all
within 90 "the bucket is made" s3 backups -X PUT
for key in bank/2 bank/4 bank/6 bank/8; do ctl "$all" split $key >/dev/null; done
seq 1000 | awk '{ print "jobs/" $1 "\tjob " $1 }' | tee "$work/jobs" | ctl "$all" load -
launch $bank env MATRIXKV_NODES="$all" python3 tests/soak/clients/bank.py run "$work/transfers"
launch $backup backup_service
await_point
# An audit needs a transfer that is ten seconds older than its point.
within 60 "the bank has made a transfer" test -s "$work/transfers"
first_audit=$((EPOCHSECONDS + 11))
within 90 "the points can be audited" has_point_after $first_audit

for node in "${nodes[@]}"; do
    kill_hard "$node"
    await_point
    start "$node"
    within 60 "node$node is ready again" is_ready "$node"
done
kill -9 "$(<"$work/backup.pid")"
await_point
[ "$(<"$work/exits")" = 137 ] || fail "the command has exited although it could go on: $(<"$work/exits")"
kill_hard $server
start_server
await_point
# The second outage of the server lasts until the command gives up, which it does after 60 seconds without a point.
: >"$work/exits"
kill_hard $server
within 180 "the command has exited with status 1 without its storage" grep -x 1 "$work/exits"
start_server
await_point
[ "$("$binary" ctl -o json backups $series | jq '.backups | length')" = 1 ] || fail "a kill has caused a second full backup"

# A server that has just started holds up the first point. The moment must lie after the point that follows that gap.
await_point
settled=$((EPOCHSECONDS + 1))
within 90 "the backup has run for ten seconds more" has_point_after $((settled + 10))
moment=$((EPOCHSECONDS - 10))
ctl "$all" delete --prefix jobs/
await_point
restore --at "$(date -u -d @$moment +%FT%TZ)" --prefix jobs/
ctl "$all" verify "$work/jobs" || fail "the deleted prefix is not back"
restore --at "$(date -d @$moment --iso-8601=seconds)" --prefix bank/ --to-prefix then/
audit then/ $moment

# The sample has all points, which are few enough here. Their names have their times.
audited=0
for time in $(s3_points bank | sed -E 's|.*/[0-9]+-(....)(..)(..T..)(..)(..Z)-.*|\1-\2-\3:\4:\5|' | sort -u); do
    second=$(date -d "$time" +%s)
    [ "$second" -gt $first_audit ] || continue
    restore --at "$time" --prefix bank/ --to-prefix "$time/" >"$work/restore.out" 2>&1 || fail "the point of $time cannot be restored"
    audit "$time/" "$second"
    audited=$((audited + 1))
done
[ $audited -ge 10 ] || fail "only $audited points were audited"
kill -0 "${pids[bank]}" || fail "the bank has stopped its transfers"
say "the bank's total is right in each of $audited points"

await_point
kill_hard $bank
for node in "${nodes[@]}"; do kill_hard "$node"; done
disaster=$((EPOCHSECONDS + 1))
for node in "${nodes[@]}"; do rm -r "$work/node$node"; done
start_all
restore --at latest
audit bank/ $disaster
ctl "$all" verify "$work/jobs" || fail "the restored cluster lacks keys"

point=$(s3_points bank | sed -n 2p)
s3 "backups/$point" | age -d -i "$work/key" | gunzip >"$work/point"
grep -q '^bank/' "$work/point" || fail "age does not open a point"
cat "$work/node$backup.log"
say "all restores are whole, and age opens a point"
