# Sourced by the scripts that pack the server: builds it as one file that needs nothing else on the machine.
#   profile        cargo's profile, which the caller sets
#   SKIP_BUILD=1   take the one that is there
host=$(rustc -vV | sed -n 's/^host: //p')
# In target/ itself, the profile `dist` would share its folder with the archives.
static_build=(--profile "$profile" --locked --target "$host" --target-dir target/static)
static=target/static/$host/$profile/matrixkv
# The workspace's own flags are replaced, so the simulator's cfg is said again. The target is named, so that the flags do not
# hold for build scripts and macros, which cannot be static.
static_flags="--cfg madsim -C target-feature=+crt-static"
[ -n "${SKIP_BUILD:-}" ] || RUSTFLAGS=$static_flags \
    cargo build "${static_build[@]}" --package matrixkv --bin matrixkv
# stripped FILE: a copy without what only a debugger wants, which goes into $static.debug.
stripped() {
    objcopy --only-keep-debug "$static" "$static.debug"
    strip --strip-debug -o "$1" "$static"
    chmod 0755 "$1"
}
# build_simulator: from here on $static is the simulator, built in the same way.
build_simulator() {
    cc -O2 -fPIE -c -o "target/static/static-libc.o" .ci/static-libc.c
    RUSTFLAGS=$static_flags cargo rustc "${static_build[@]}" --package matrixkv-sim --bin matrixkv-sim -- \
        -C "link-args=-Wl,--wrap=dlsym $PWD/target/static/static-libc.o -l:libc.a"
    static=$static-sim
}
