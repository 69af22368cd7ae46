#!/usr/bin/env bash
# valkey-cli and OpenTofu with their default settings. Needs the release binary, and micromamba, with which it installs both
# from conda-forge, unless TOOLS names a folder that has them.
set -euo pipefail
cd "$(dirname "$0")/../.."
# shellcheck source=tests/support/nodes.sh
. tests/support/nodes.sh
tools=${TOOLS:-$work/tools/bin}
[ -n "${TOOLS:-}" ] || micromamba create -qy -p "$work/tools" -c conda-forge valkey-server opentofu >/dev/null
start_all

valkey() { "$tools/valkey-cli" -p $((base + 6)) "$@"; }
valkey mset short v long 0123456789 >/dev/null
valkey --bigkeys | grep 'Biggest string found .*long.* has 10 bytes' || fail "valkey-cli --bigkeys"
[ "$(valkey set short w ifeq v) $(valkey delifeq short v) $(valkey delifeq short w)" = "OK 0 1" ] || fail "IFEQ"
valkey client info | grep '^id=.* cmd=client ' || fail "CLIENT INFO"

mkdir "$work/tofu"
cat >"$work/tofu/main.tf" <<END
terraform {
  backend "http" { address = "http://$(http 0)/kv/state" }
}
resource "terraform_data" "greeting" { input = "hello" }
END
tofu() { "$binary" ctl --node "$all" lock locks/state -- "$tools/tofu" -chdir="$work/tofu" "$@" -no-color; }
{ tofu init && tofu apply -auto-approve; } >"$work/tofu.out" || fail "OpenTofu saves no state"
ctl "$all" get state | grep -q '"hello"' || fail "the key lacks the state"
tofu plan -detailed-exitcode >"$work/tofu.out" || fail "OpenTofu does not find its resource again"
say "valkey-cli and OpenTofu work"
