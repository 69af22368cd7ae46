# shellcheck shell=bash
# Sourced: `compose` is Docker's plugin, or else the older program.
if docker compose version >/dev/null 2>&1; then
    compose() { docker compose "$@"; }
else
    compose() { docker-compose "$@"; }
fi
