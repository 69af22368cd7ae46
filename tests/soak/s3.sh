#!/usr/bin/env bash
# Backups go to a real S3 server over TLS, which is killed during the first, and the last of them restores exactly. Then a restore
# over a day of points has bounded memory. Needs the release binary, python3, GNU time, and what tests/support/seaweedfs.sh needs.
set -euo pipefail
cd "$(dirname "$0")/../.."
# shellcheck source=tests/support/nodes.sh
. tests/support/nodes.sh
# shellcheck source=tests/support/seaweedfs.sh
. tests/support/seaweedfs.sh
start_server
nodes=(0)
node_arguments=(--shard-capacity 16MB)
start_all
one_ctl() { ctl "$(http 0)" "$@"; }
# rows FIRST STEP LAST VALUE
rows() { seq "$1" "$2" "$3" | awk -v value="$4" '{ printf "user/%05d\t%s-%02000d\n", $1, value, $1 }'; }
rows 0 1 19999 first | one_ctl load -
within 90 "the bucket is made" s3 backups -X PUT

# Each shard needs an upload in several parts. The name has letters that a signature must escape.
full='s3://backups/first night+é'
one_ctl backup "$full" --rate 4 >"$work/backup.out" 2>&1 &
load=$!
within 90 "the first file is in the bucket" s3 'backups/first%20night%2B%C3%A9/000001.rows' -I
kill_hard $server
kill -0 $load || fail "the backup has ended before the server was killed"
start_server
wait $load || fail "the backup has not outlasted the restart of the server"
load=
cat "$work/backup.out"
! grep -q 'begins again' "$work/backup.out" || fail "the backup has lost its snapshot"
one_ctl backup "$full" --verify

for night in 1 2 3 4; do
    rows "$night" 100 19999 "night$night" | one_ctl load -
    one_ctl backup s3://backups/nightly --keep 1 --increments 1
done
one_ctl backups s3://backups/nightly
one_ctl -o json backups s3://backups/nightly >"$work/list"
[ "$(jq -r '[.backups[] | .name[:6], .kind, .state] | join(" ")' "$work/list")" = "000003 full verified 000004 increment verified" ] ||
    fail "other backups are kept than the last one and its base"

AWS_SECRET_ACCESS_KEY=wrong one_ctl backup "$full" --verify 2>"$work/refused.out" && fail "a wrong secret is accepted"
grep SignatureDoesNotMatch "$work/refused.out" || fail "a wrong secret is not named"
AWS_CA_BUNDLE='' one_ctl backup "$full" --verify 2>"$work/refused.out" && fail "an unknown authority is trusted"
grep AWS_CA_BUNDLE "$work/refused.out" || fail "an unknown authority is not named"

one_ctl scan --all >"$work/expected"
stop_all
rm -r "$work/node0"
start_all
one_ctl restore "$(jq -r '.backups[-1].path' "$work/list")"
one_ctl scan --all | cmp - "$work/expected" || fail "the restored cluster differs"
say "the last backup restores exactly"

# The numbers from 100 on belong to no node.
backup=101
# A restore folds 256 MB of rows in memory at a time. The points have more than three times as much.
megabytes_max=450
has_period() { one_ctl -o json backups s3://backups/day | jq -e '.periods[0]'; }
launch $backup "$binary" ctl --node "$(http 0)" backup s3://backups/day --follow --compress
within 120 "a continuous backup has its first point" has_period
kill_hard $backup
point=$(s3_points day | tail -n 1)
mkdir "$work/day"
s3 "backups/$point" -o "$work/${point##*/}"
python3 tests/soak/clients/day_of_points.py "$work/${point##*/}" "$work/day" | cat - "$work/expected" >"$work/expected-day"
for file in "$work"/day/*; do
    printf 'url = "%s"\nupload-file = "%s"\n' "$AWS_ENDPOINT_URL/backups/${point%/*}/" "$file"
done | signed_curl --parallel --parallel-max 8 --no-progress-meter --fail-early --config -
say "a day of points is uploaded"

stop_all
rm -r "$work/node0"
start_all
/usr/bin/time -f %M -o "$work/kilobytes" "$binary" ctl --node "$(http 0)" restore s3://backups/day --at latest
peak=$(($(<"$work/kilobytes") / 1024))
[ $peak -le $megabytes_max ] || fail "the restore of a day has taken $peak MB of memory, which is more than $megabytes_max MB"
one_ctl scan --all | cmp - "$work/expected-day" || fail "the cluster differs from the last point of the day"
say "a day of points restores exactly, with $peak MB of memory"
