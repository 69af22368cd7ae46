#!/usr/bin/env bash
# Cargo runs this file in place of rustc for the crates of the workspace. A library's unit tests are a second copy of it, and
# optimizing that copy takes minutes to save seconds. Cargo has no profile for such a copy alone.
set -euo pipefail
case ${CARGO_CRATE_NAME:-} in
    matrixkv | matrixkv_sim | matrixkv_sim_env) [[ " $* " != *" --test "* ]] || set -- "$@" -C opt-level=0 ;;
esac
exec "$@"
