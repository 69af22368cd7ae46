#!/usr/bin/env bash
# docker/secure of the last release is upgraded with a hold, rolled back, and upgraded for good, as docs/upgrades.md says.
# After each step a new write is restored from an encrypted point, and in the end also a point of the last release.
# Exit status 77: no engine answers, or age or the release is missing.
#   docker/upgrade.sh [OLD_SERVER]
#   BIN=FILE   the program that the new image wraps (default: target/release/matrixkv)
set -euo pipefail
cd "$(dirname "$0")/.."
release=39e3a0cc checkout=$PWD
git cat-file -e "$release^{commit}" 2>/dev/null || { echo "skipped: this checkout lacks the release $release" && exit 77; }
command -v age-keygen >/dev/null || { echo "skipped: there is no age" && exit 77; }
# shellcheck source=docker/secure/compose.sh
. docker/secure/compose.sh
# This file comes second, since both have a function `fail`.
# shellcheck source=docker/single.sh
. docker/single.sh
unset IMAGE COMPOSE_FILE COMPOSE_PROFILES
export COMPOSE_PROJECT_NAME=$prefix WAIT=300
clean_up() {
    docker ps -aq --filter "label=com.docker.compose.project=$prefix" | xargs -r docker rm -fv
    for kind in volume network; do
        docker $kind ls -q --filter "label=com.docker.compose.project=$prefix" | xargs -r docker $kind rm
    done
    docker rmi "$prefix-old" "$prefix-new"
    remove_labelled
} >/dev/null 2>&1
trap 'clean_up || true' EXIT

mkdir "$work/release"
git archive "$release" | tar -x -C "$work/release"
old=${1:-$work/release/target/debug/matrixkv}
[ $# -gt 0 ] || (cd "$work/release" && cargo build --quiet --bin matrixkv --target-dir target)
IMAGE=$prefix-old BINARY=$old docker/build.sh >/dev/null || fail "the old image"
IMAGE=$prefix-new BINARY=${BIN:-target/release/matrixkv} docker/build.sh >/dev/null || fail "the new image"
for identity in first spare; do age-keygen -o "$work/$identity.txt" 2>/dev/null; done
recipients=BACKUP_RECIPIENTS=$(age-keygen -y "$work/first.txt"),$(age-keygen -y "$work/spare.txt")
mkdir "$work/secure"
cd "$work/secure"

# take FILE...: copies files of a release, without their published ports.
take() { cp "$@" . && sed -i '/^ *ports:/d' compose.yml; }
settings() { printf '%s\n' "$@" >.env; }
ctl() { compose run --rm -T ctl "$@" 2>>"$work/ctl.log"; }
must() { ctl "$@" || fail "ctl $*: $(tail -n 5 "$work/ctl.log")"; }
has_point_after() { [ "$(ctl -o json status | jq '."last-point"')" -gt "$1" ]; }
# write KEY: returns when a point has the key.
write() {
    must set "$1" value
    within 120 "the backup has a point after the write of $1" has_point_after $((EPOCHSECONDS + 1))
}
restore() { ctl restore /data/matrixkv/nightly --prefix "$1" --to-prefix "restored/$1" "${@:2}"; }
is_restored() { [ "$(ctl get "restored/$1")" = value ]; }
# backs_up STEP IMAGE: the nodes run that image, and a new write is in a point that only an identity opens.
backs_up() {
    [ "$(docker inspect -f '{{.Config.Image}}' "$(compose ps -q node0)")" = "$2" ] || fail "node0 does not run $2"
    write "$1"
    ! restore "$1" --at latest || fail "a point opens without an identity"
    restore "$1" --at latest --identity /dev/stdin <"$work/spare.txt" || fail "the restore: $(tail -n 5 "$work/ctl.log")"
    is_restored "$1" || fail "the point lacks the key $1"
    say "an encrypted point is restored: $1"
}
# refuses TEXT: restart.sh fails with this text, and has touched no container.
refuses() {
    local before
    before=$(docker ps -q --filter "label=com.docker.compose.project=$prefix")
    ! ./restart.sh 2>"$work/refusal" || fail "restart.sh succeeds without $1"
    grep -qF "$1" "$work/refusal" || fail "the refusal does not name $1: $(cat "$work/refusal")"
    [ "$(docker ps -q --filter "label=com.docker.compose.project=$prefix")" = "$before" ] || fail "a container was replaced"
}

take "$work"/release/docker/secure/*.{sh,yml}
IMAGE=$prefix-old ./setup.sh || fail "the setup of the last release"
settings "IMAGE=$prefix-old"
write before
plain_point=$(ctl -o json backups /data/matrixkv/nightly | jq -r '.periods[-1].to')

take "$checkout"/docker/secure/*.{sh,yml}
settings "IMAGE=$prefix-new" MATRIXKV_HOLD_UPGRADE=true
refuses BACKUP_RECIPIENTS
echo "$recipients" >>.env
./setup.sh || fail "the setup of this release"
./restart.sh || fail "the held upgrade"
backs_up held "$prefix-new"

take "$work/release/docker/secure/compose.yml"
settings "IMAGE=$prefix-old" "$recipients"
refuses rollback.yml
settings "IMAGE=$prefix-old" "$recipients" "NEW_IMAGE=$prefix-new" COMPOSE_FILE=compose.yml:rollback.yml
./restart.sh || fail "the rollback"
backs_up back "$prefix-old"

take "$checkout/docker/secure/compose.yml"
settings "IMAGE=$prefix-new" "$recipients"
./restart.sh || fail "the upgrade"
is_final() { [[ $(compose logs node0) == *'no older build opens this data folder'* ]]; }
within 90 "the upgrade is final" is_final
backs_up final "$prefix-new"

restore before --at "$plain_point" || fail "the point of the last release: $(tail -n 5 "$work/ctl.log")"
is_restored before || fail "the point of the last release lacks its key"
say "the backups of the last release have stayed"
