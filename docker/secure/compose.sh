# shellcheck shell=bash
# Sourced: `compose` is Docker's plugin, or else the older program.
if docker compose version >/dev/null 2>&1; then
    compose() { docker compose "$@"; }
else
    compose() { docker-compose "$@"; }
fi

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
