#!/usr/bin/env bash
# systemd understands every line of the units in cfg/, and keeps their commands running. The commands of the backup's unit
# refuse to start without recipients, and make points that only an identity opens. Needs the release binary.
# Exit status 77: systemd-analyze or age is missing.
set -euo pipefail
cd "$(dirname "$0")/../.."
for program in systemd-analyze age-keygen; do
    command -v $program >/dev/null || { echo "skipped: there is no $program" && exit 77; }
done
# shellcheck source=tests/support/nodes.sh
. tests/support/nodes.sh
# shellcheck source=tests/support/units.sh
. tests/support/units.sh

for name in matrixkv.service matrixkv-backup.service; do
    # With the defaults systemd gives up on a command that exits often, and does not start one that has exited with status 0.
    for line in StartLimitIntervalSec=0 Restart=always StateDirectoryMode=0700; do
        grep -qx "$line" "cfg/$name" || fail "cfg/$name lacks $line"
    done
    sed "s|/usr/local/bin/matrixkv|$binary|; s|/var/lib/|$work/|; s|/etc/|$work/|" "cfg/$name" >"$work/$name"
    # Without the option an unknown key is a warning, and the exit status 0.
    systemd-analyze verify --recursive-errors=no "$work/$name"
done
unit=$work/matrixkv-backup.service series=$work/matrixkv-backup/series
[[ " $(unit_setting "$unit" After) " == *" matrixkv.service "* ]] || fail "the backup may stop after the node"

nodes=(0)
start_all
echo "MATRIXKV_NODES=$(http 0)" >"$work/matrixkv-backup.env"
! (run_unit "$unit" ExecStartPre) >"$work/refusal.out" || fail "the unit starts without recipients"
grep -q BACKUP_RECIPIENTS "$work/refusal.out" || fail "the refusal does not name the variable"
! (run_unit "$unit" ExecStart timeout 20) 2>"$work/refusal.out" || fail "the command runs without recipients"
[ ! -e "$series" ] || fail "the command has written files without recipients"
say "the backup does not start without recipients"

for identity in first spare; do age-keygen -o "$work/$identity.txt" 2>/dev/null; done
echo "BACKUP_RECIPIENTS=$(age-keygen -y "$work/first.txt") $(age-keygen -y "$work/spare.txt")" >>"$work/matrixkv-backup.env"
(run_unit "$unit" ExecStartPre) || fail "the unit does not start with recipients"
# The number 100 belongs to no node.
start_backup() { launch 100 run_unit "$unit" ExecStart; }
stop_backup() {
    kill "${pids[100]}"
    timeout "$(unit_setting "$unit" TimeoutStopSec)" tail --pid="${pids[100]}" -s 0.1 -f /dev/null || fail "systemd would kill the backup"
    unset 'pids[100]'
}
has_point() { [[ $(ctl "$(http 0)" -o json status) == *'"last-point":'[0-9]* ]]; }
start_backup
within 60 "the backup makes points" has_point
stop_backup
start_backup
within 30 "the restarted backup continues its series" grep -q 'goes on after the point' "$work/node100.log"
ctl "$(http 0)" set app/greeting hello
stop_backup
compgen -G "$work/matrixkv-backup/state/matrixkv/*/position.json" >/dev/null || fail "the position is not in the unit's directory"

! ctl "$(http 0)" restore "$series" --at latest --prefix app/ --to-prefix plain/ || fail "a point opens without an identity"
for identity in first spare; do
    ctl "$(http 0)" restore "$series" --at latest --prefix app/ --to-prefix "$identity/" --identity "$work/$identity.txt"
    [ "$(ctl "$(http 0)" get "$identity/greeting")" = hello ] || fail "the last point lacks the last write"
done
say "each identity restores the last write before the stop"
