# shellcheck shell=bash
# Sourced: `compose` is Docker's plugin, or else the older program.
if docker compose version >/dev/null 2>&1; then
    compose() { docker compose "$@"; }
else
    compose() { docker-compose "$@"; }
fi

# keep_token NAME: copies the token of that user to secrets/old-tokens. An older backup or volume may know no other.
keep_token() {
    [ -s "secrets/$1/token" ] || return 0
    install -d -m 700 secrets/old-tokens
    cat "secrets/$1/token" >>"secrets/old-tokens/$1-until-$(date -u +%Y%m%dT%H%M%SZ)"
}
