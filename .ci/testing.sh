#!/usr/bin/env bash
# With `default-features = false` a user's test gets `matrixkv_sim::testing`, and none of the simulator's tools.
set -euo pipefail
cd "$(dirname "$0")/.."

crates=$(cargo tree --locked --package matrixkv-sim --no-default-features --edges normal,build --prefix none | cut -d' ' -f1,2 | sort -u)
if grep -E '^(clap|comfy-table|mimalloc|sigpipe|tar) ' <<<"$crates"; then
    echo "a user's test depends on these crates; only the feature \"tools\" may" >&2
    exit 1
fi
echo "a user's test needs $(wc -l <<<"$crates") crates"
# With the server and a test among the targets, the dependencies keep the features that the other lints have checked them with.
cargo clippy --locked --workspace --lib --test tidy --no-default-features --features server -- -D warnings
