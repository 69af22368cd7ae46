#!/usr/bin/env bash
# Cargo runs this file in place of rustc for the crates of the workspace. A library's unit tests are a second copy of it, and
# optimizing that copy takes minutes to save seconds. The same holds for tests that wait for processes, or only call a library.
# Cargo has no profile for single tests.
set -euo pipefail
case ${CARGO_CRATE_NAME:-} in
    matrixkv | matrixkv_sim | matrixkv_sim_env | matrixkv_checker | cluster | config | targets | transport)
        [[ " $* " != *" --test "* ]] || set -- "$@" -C opt-level=0
        ;;
esac
exec "$@"
