#!/usr/bin/env bash
# The examples of docs/testing/your-program.md as a user has them: in a crate outside of the checkout, which gets the last
# commit as a git dependency, and with pytest. Needs the release binaries, and python3 with venv.
set -euo pipefail
cd "$(dirname "$0")/../.."
root=$PWD guide=$PWD/docs/testing/your-program.md
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT

python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet pytest
target/release/matrixkv-sim chaos --seconds 0 -- \
    "$folder/venv/bin/python" -B -m pytest -q -p no:cacheprovider sim/tests/programs/test_payment.py

# block N: the Nth block of TOML in the guide.
block() { awk -v wanted="$1" '/^```/ { inside = /toml/ && ++seen == wanted; next } inside' "$guide"; }
mkdir -p "$folder/app/"{.cargo,tests/programs}
cd "$folder/app"
printf '[package]\nname = "app"\nedition = "2024"\n\n' >Cargo.toml
block 1 | sed "s|URL|file://$root|; s|^\[dependencies\]|&\nbytes = \"1\"|" >>Cargo.toml
block 2 >.cargo/config.toml
cp "$root"/sim/tests/programs/{cache,lock,payment,visits}.rs tests/programs
grep -v '^mod \(api\|command\);' "$root/sim/tests/programs/main.rs" >tests/programs/main.rs
cargo test
MATRIXKV_SEED=0..200 cargo test -- once fencing catches_up
