#!/usr/bin/env bash
# With `default-features = false` a program gets the client, and none of the server's large dependencies.
set -euo pipefail
cd "$(dirname "$0")/.."

crates=$(cargo tree --locked --package matrixkv --no-default-features --edges normal,build --prefix none | cut -d' ' -f1,2 | sort -u)
if grep -E '^(matrixkv-core|mlua|raft|redb|axum|clap|mimalloc|madsim) ' <<<"$crates"; then
    echo "the client depends on these crates; only the feature \"server\" may" >&2
    exit 1
fi
echo "the client needs $(wc -l <<<"$crates") crates"
cargo clippy --locked --package matrixkv --lib --no-default-features -- -D warnings
