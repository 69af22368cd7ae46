#!/usr/bin/env bash
# `make docker` and `make docker-sim` from source, with the classic builder and without a registry. An image of this
# machine's programs stands for both base images, and its compilers only copy what is built already.
# Exit status 77: no engine answers.
#   BIN=FILE, SIM=FILE   the two programs (default: those of target/release)
set -euo pipefail
cd "$(dirname "$0")/.."
# shellcheck source=docker/single.sh
. docker/single.sh
base=$prefix-base server=$prefix-server simulator=$prefix-simulator root=$work/root
# The earlier stages of a build stay behind as images without a name. The builder prints each id before the next FROM.
remove_images() {
    awk '/^Step .* : FROM / && last ~ /^ ---> / { print substr(last, 7) } { last = $0 }' "$work/built" |
        xargs docker rmi "$server" "$simulator" "$base"
} >/dev/null 2>&1
trap 'docker ps -aq --filter "label=$prefix" | xargs -r docker rm -fv >/dev/null; remove_images || true; remove_labelled' EXIT
touch "$work/built"

mkdir -p "$root"/{bin,built}
cp "${BIN:-target/release/matrixkv}" "$root/built/matrixkv"
cp "${SIM:-target/release/matrixkv-sim}" "$root/built/matrixkv-sim"
cc -o "$root/built/matrixkv-as-user" docker/as-user.c
for tool in sh chmod chown install objcopy strip; do cp "$(command -v $tool)" "$root/bin"; done
ldd "$root"/{bin,built}/* | awk '/^\t/ && $(NF - 1) ~ /^\// { print $(NF - 1) }' | sort -u | xargs cp --parents -t "$root"
install -D /dev/null "$root/etc/ssl/certs/ca-certificates.crt"
cat >"$root/bin/cargo" <<'EOF'
#!/bin/sh -e
for file in Cargo.lock .cargo/config.toml .cargo/protobuf-build/lib.rs src/main.rs sim/src/main.rs; do test -f $file; done
for word; do
    case $word in matrixkv*) install -D "/built/$word" "target/release/$word" ;; esac
done
EOF
printf '#!/bin/sh -e\ntest -f docker/as-user.c\ninstall /built/matrixkv-as-user .\n' >"$root/bin/cc"
chmod +x "$root"/bin/{cargo,cc}
tar -c -C "$root" . | docker import - "$base" >/dev/null

export DOCKER_BUILDKIT=0 BUILD_IMAGE=$base RUNTIME_IMAGE=$base PREBUILT=
IMAGE=$server make docker | tee -a "$work/built" || fail "make docker"
IMAGE=$simulator make docker-sim | tee -a "$work/built" || fail "make docker-sim"

for options in "" "--cap-drop ALL"; do
    read -ra words <<<"$options"
    node=$(docker run -d --label "$prefix" --network none "${words[@]}" "$server")
    within 60 "with '$options' the node is ready" docker exec "$node" matrixkv ctl health --ready
    [ "$(docker top "$node" -o pid,uid | awk 'NR == 2 { print $2 }')" = 10001 ] || fail "not the user 10001"
done
docker run --rm --label "$prefix" --network none "$simulator" --version || fail "the simulator does not start"
echo "both images are built from source"
