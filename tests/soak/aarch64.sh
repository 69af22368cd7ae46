#!/usr/bin/env bash
# A server for Linux on aarch64, under qemu, opens the data of three nodes that a release on x86-64 left when they were killed, and gives
# the answers of that release. qemu does not reorder memory accesses as an ARM processor does.
# Needs the Debian packages below, and `rustup target add aarch64-unknown-linux-gnu` or micromamba.
# Exit status 77: these tools cannot be had.
set -euo pipefail
cd "$(dirname "$0")/../.."
. tests/support/cross.sh
target=aarch64-unknown-linux-gnu

for tool in aarch64-linux-gnu-gcc qemu-aarch64; do
    command -v $tool >/dev/null || skip "there is no $tool: apt-get install gcc-aarch64-linux-gnu libc6-dev-arm64-cross qemu-user"
done
# In a subshell, so that the test below is built with the usual Rust.
(
    options=(--locked --bin matrixkv --target "$target" --target-dir "$cross/aarch64")
    if ! has_target $target; then
        use_conda_rust 1.100 rust-src || skip "this needs \`rustup target add $target\`, or micromamba"
        export RUSTC_BOOTSTRAP=1
        options+=(-Zbuild-std)
    fi
    CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER=aarch64-linux-gnu-gcc cargo build "${options[@]}"
)

emulated=$cross/aarch64/matrixkv
# qemu's default processor has SVE and pointer authentication, which it emulates slowly.
printf '#!/usr/bin/env bash\nexec qemu-aarch64 -cpu neoverse-n1 -L /usr/aarch64-linux-gnu %q "$@"\n' "$cross/aarch64/$target/debug/matrixkv" >"$emulated"
chmod +x "$emulated"
# Unoptimized and emulated, a node misses the usual timeouts.
export MATRIXKV_RAFT_TICK_INTERVAL=500ms MATRIXKV_LIMITS_REQUEST_DEADLINE=50s
REPLAY_WITH=$emulated cargo test --test cluster a_killed_cluster_of_version_15 2>&1 | tee "$cross/aarch64/log"
if grep -q 'skipped: ' "$cross/aarch64/log"; then exit 77; fi
grep -q 'ok. 1 passed' "$cross/aarch64/log"
