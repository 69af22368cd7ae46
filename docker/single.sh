# shellcheck shell=bash
# Sourced by the scripts that start containers without compose. The containers, volumes and networks with the label
# $prefix, and the folder $work, are gone when the script ends. Leaves with status 77 where no engine answers.
timeout 20 docker info >/dev/null 2>&1 || { echo "skipped: no docker engine answers"; exit 77; }
prefix=matrixkv-test-$$
work=$(mktemp -d)

remove_labelled() {
    docker ps -aq --filter "label=$prefix" | xargs -r docker rm -fv
    docker volume ls -q --filter "label=$prefix" | xargs -r docker volume rm
    docker network ls -q --filter "label=$prefix" | xargs -r docker network rm
    rm -rf "$work"
} >/dev/null
trap remove_labelled EXIT
trap 'exit 1' INT TERM

say() { echo "ok: $*"; }
fail() {
    echo "FAILED: $*"
    docker ps -aq --filter "label=$prefix" | xargs -r -n 1 docker logs --tail 15
    exit 1
}
# shellcheck source=tests/support/within.sh
. tests/support/within.sh
