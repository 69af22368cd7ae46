#!/usr/bin/env bash
# A program with the crate etcd-client uses a lock and an election on three nodes. That crate has no recipes of its own, so it needs the
# services Lock and Election. The program runs on a real etcd first, which shows that it expects nothing else than etcd does.
# Exit status 77: protoc or the crates cannot be had.
#   APP=FOLDER   keeps the crate and its build there; it must lie outside of the checkout
set -euo pipefail
cd "$(dirname "$0")/../../.."
command -v "${PROTOC:-protoc}" >/dev/null ||
    { echo "skipped: etcd-client needs protoc: apt-get install protobuf-compiler libprotobuf-dev" && exit 77; }
. tests/soak/etcd/common.sh
app=${APP:-$work/app}
mkdir -p "$app/src"
cp tests/soak/etcd/rust_client.rs "$app/src/main.rs"
cat >"$app/Cargo.toml" <<END
[package]
name = "rust-client"
edition = "2024"

[dependencies]
etcd-client = "=0.21.1"
tokio = { version = "1", features = ["macros", "rt", "time"] }

[profile.dev]
debug = false
END
# In the crate's folder, cargo does not see the flags of our workspace.
(cd "$app" && cargo fetch --quiet) || { echo "skipped: cargo cannot get etcd-client" && exit 77; }
(cd "$app" && cargo build --quiet --target-dir target)
client() { timeout 120 "$app/target/debug/rust-client" "$@"; }

start_real_etcd
client "$real" "$real" "$real" || fail "the program fails on a real etcd"
kill_hard 8
start_all
client "$(etcd_addr 0)" "$(etcd_addr 1)" "$(etcd_addr 2)" || fail "the program fails on our nodes"
stop_all
