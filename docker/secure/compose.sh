# shellcheck shell=bash
# Sourced: `compose` is Docker's plugin, or else the older program.
if docker compose version >/dev/null 2>&1; then
    compose() { docker compose "$@"; }
else
    compose() { docker-compose "$@"; }
fi

fail() {
    echo "${0##*/}: $*" >&2
    exit 1
}

# check_settings: fails unless WAIT is valid and the backup has recipients. It sets `timeout`.
check_settings() {
    local config
    timeout=${WAIT:-1800}
    case $timeout in *[!0-9]*) fail "WAIT is \"$timeout\", and must be a number of seconds" ;; esac
    config=$(compose config) || fail "nothing is changed, since Compose refuses the settings"
    [[ $config == *--encrypt-to* ]] || fail "nothing is changed, since the service \`backup\` would not encrypt. \
A compose.yml of 0.1.7 needs rollback.yml; see docs/upgrades.md"
}

# await_backup: returns when the container `backup` makes points that can be restored. It fails if the container keeps
# exiting, or after `timeout` seconds. One new point proves nothing, since it may be the last one of an earlier container.
# A cluster that awaits its restore refuses backups, and the container keeps trying until it is open.
await_backup() {
    local began=$SECONDS container restarts status point newest=0 seen=0 why
    echo "waiting until the backup makes points"
    container=$(compose ps -a -q backup)
    restarts=$(docker inspect -f '{{.RestartCount}}' "$container")
    while true; do
        # `ctl status` also fails for problems that do not concern the backup.
        status=$(compose run --rm -T ctl -o json status 2>/dev/null) || true
        point=$(sed -n 's/.*"last-point":\([0-9][0-9]*\).*/\1/p' <<<"$status")
        if [ -n "$point" ] && [ "$point" != "$newest" ]; then newest=$point seen=$((seen + 1)); fi
        if [ $seen -ge 3 ]; then
            echo "the backup makes points"
            return
        elif [[ $status == *'"code":"closed"'* ]]; then
            echo "the cluster is closed, so the backup begins only after the restore"
            return
        elif [ "$(docker inspect -f '{{.RestartCount}}' "$container")" -ge $((restarts + 3)) ]; then
            why="its container keeps exiting"
            break
        elif [ $((SECONDS - began)) -ge "$timeout" ]; then
            why="no new points have come within $timeout s"
            break
        fi
        sleep 2
    done
    fail "the nodes run, but THE BACKUP DOES NOT WORK: $why. Correct the cause, and run ./restart.sh. Its log ends with:
$(docker logs --tail 5 "$container" 2>&1)"
}

# matrixkv ARGUMENT...: runs the image of compose.yml in secrets/.
matrixkv() {
    docker run --rm --network none --user "$(id -u)" -v "$PWD/secrets:/work" -w /work \
        "$(compose config | sed -n 's/^ *image: //p' | sed -n 1p)" "$@" >/dev/null
}

# publish FILE: standard input replaces secrets/FILE in one step, so that no container reads half of it. The file is readable
# by all, since the containers run as another user. Only its owner can enter secrets/ itself.
publish() {
    (umask 022 && mkdir -p "$(dirname "secrets/$1")" && cat >"secrets/$1.new" && mv "secrets/$1.new" "secrets/$1")
}

# save_token NAME OUTPUT: saves the last line of `ctl user`. The previous token is kept, since an older backup may know no other.
save_token() {
    if [ -s "secrets/$1/token" ]; then
        install -d -m 700 secrets/old-tokens
        cat "secrets/$1/token" >>"secrets/old-tokens/$1-until-$(date -u +%Y%m%dT%H%M%SZ)"
    fi
    tail -n 1 <<<"$2" | publish "$1/token"
}
