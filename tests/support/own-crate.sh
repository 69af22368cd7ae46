# shellcheck shell=bash
# A user's crate, set up as docs/testing/your-program.md says, with the last commit as a git dependency. Source this file in the
# root of the checkout.

# guide_block N: the Nth block of TOML in the guide.
guide_block() {
    awk -v wanted="$1" '/^```/ { inside = /toml/ && ++seen == wanted; next } inside' docs/testing/your-program.md
}

# own_crate FOLDER: writes the crate `app` there. Its library is the worker pool, and its tests are `pool` and `programs`.
own_crate() {
    local app=$1
    local dependencies='bytes = "1"\ntokio = { version = "1", features = ["full"] }'
    mkdir -p "$app/"{.cargo,src,tests/programs}
    printf '[package]\nname = "app"\nedition = "2024"\n\n' >"$app/Cargo.toml"
    guide_block 1 | sed "s|URL|file://$PWD|; s|^\[dependencies\]|&\n$dependencies|" >>"$app/Cargo.toml"
    guide_block 2 >"$app/.cargo/config.toml"
    cp tests/soak/worker-pool/service.rs "$app/src/lib.rs"
    cp tests/soak/worker-pool/test.rs "$app/tests/pool.rs"
    cp sim/tests/programs/*.rs "$app/tests/programs"
    # These need the checkout.
    sed -i '/^mod \(api\|report\|command\|examples\|skipped\);/d; /^#\[path/d' "$app/tests/programs/main.rs"
    # In a folder that was kept, the lock file may name an earlier commit. The other crates stay, and so does their build.
    [ ! -e "$app/Cargo.lock" ] || (cd "$app" && cargo update matrixkv)
}
