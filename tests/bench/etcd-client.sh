#!/usr/bin/env bash
# Builds etcd_client.rs, and prints the path of the program. It is no member of the workspace, since etcd-client needs protoc.
set -euo pipefail
cd "$(dirname "$0")/../.."
command -v "${PROTOC:-protoc}" >/dev/null || { echo "etcd-client needs protoc: apt-get install protobuf-compiler libprotobuf-dev" >&2 && exit 1; }
crate=$PWD/target/etcd-client
mkdir -p "$crate"
cat >"$crate/Cargo.toml" <<END
[workspace]

[package]
name = "load"
edition = "2024"

[[bin]]
name = "load"
path = "../../tests/bench/etcd_client.rs"

[dependencies]
etcd-client = "=0.21.1"
fastrand = "2"
tokio = { version = "1", features = ["macros", "rt"] }
END
cargo build --release --manifest-path "$crate/Cargo.toml" --target-dir "$crate"
echo "$crate/release/load"
