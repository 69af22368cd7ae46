#!/usr/bin/env bash
# Makes the image `matrixkv`, or with the argument `sim` the image `matrixkv-sim`: from source where the base images can
# be had, else around a static binary that is built here. The first way needs only Docker and bash 3.2.
#   IMAGE=NAME                      another name for the image
#   BUILD_IMAGE=, RUNTIME_IMAGE=    other base images
#   PREBUILT=1                      do not look for base images
#   BINARY=FILE                     build nothing, and wrap this `matrixkv` with the libraries that it needs
set -euo pipefail
binary=${BINARY:+$(cd "$(dirname "$BINARY")" && pwd)/$(basename "$BINARY")}
cd "$(dirname "$0")/.."
case ${1:-} in
    "") program=matrixkv file=docker/Dockerfile ;;
    sim) program=matrixkv-sim file=docker/Dockerfile.sim ;;
    *) echo "usage: $0 [sim]" >&2; exit 2 ;;
esac
image=${IMAGE:-$program}
build_image=${BUILD_IMAGE:-rust:1.100-bookworm}
runtime_image=${RUNTIME_IMAGE:-debian:bookworm-slim}
if [ -n "$binary" ]; then
    [ $program = matrixkv ] || { echo "docker: BINARY is only for the image of the server" >&2; exit 2; }
    "$binary" --version | grep -q '^matrixkv ' || { echo "docker: $binary is no matrixkv that runs here" >&2; exit 2; }
fi
docker version >/dev/null || { echo "docker: no engine answers" >&2; exit 1; }

# A pull prints why it fails, and Docker gives up by itself.
is_to_be_had() { docker image inspect "$1" >/dev/null 2>&1 || docker pull "$1"; }

if [ -z "${PREBUILT:-}$binary" ] && is_to_be_had "$runtime_image" && is_to_be_had "$build_image"; then
    echo "docker: building $image from source on $build_image and $runtime_image"
    # For `--version`. The build gets no .git, and an unpacked archive has none.
    commit=
    if [ -e .git ] && command -v git >/dev/null; then commit=$(git rev-parse --short=8 HEAD) || commit=; fi
    docker build -t "$image" -f "$file" --build-arg "MATRIXKV_COMMIT=$commit" \
        --build-arg "BUILD_IMAGE=$build_image" --build-arg "RUNTIME_IMAGE=$runtime_image" .
    exit
fi

if [ "$(uname -s)" != Linux ] || { [ -z "$binary" ] && ! command -v cargo >/dev/null; }; then
    echo "docker: without $build_image and $runtime_image the build needs Linux, with Rust or with BINARY." >&2
    echo "docker: if a pull has failed, its error is above; BUILD_IMAGE and RUNTIME_IMAGE can name a mirror." >&2
    exit 1
fi
root=docker/prebuilt
trap 'rm -rf $root' EXIT
mkdir -p $root/bin $root/libexec $root/folders/data/matrixkv $root/folders/tmp $root/system/etc/ssl/certs
if [ -n "$binary" ]; then
    echo "docker: building $image around $binary without a base image"
    install -m 0755 "$binary" $root/bin/matrixkv
    # `ldd` fails on a static binary, which needs no library.
    for library in $(ldd "$binary" 2>/dev/null | awk '$(NF - 1) ~ /^\// { print $(NF - 1) }'); do
        install -D -m 0755 "$library" "$root/system$library"
    done
else
    echo "docker: building a static binary here, and $image around it without a base image"
    profile=release
    . .ci/static.sh
    stripped $root/bin/matrixkv
    echo "docker: the names of its functions, for a profiler, are also in $static.debug"
    if [ $program = matrixkv-sim ]; then
        build_simulator
        stripped $root/bin/matrixkv-sim
    fi
fi
# For backups to S3 over HTTPS.
for authorities in /etc/ssl/certs/ca-certificates.crt /etc/pki/tls/certs/ca-bundle.crt; do
    if [ -f $authorities ]; then install -m 0644 $authorities $root/system/etc/ssl/certs/ca-certificates.crt; fi
done
chmod -R a+rX $root/system
cc -O2 -static -s -o $root/libexec/matrixkv-as-user docker/as-user.c
tar -cf $root/libexec.tar --owner=10001 --group=10001 --numeric-owner --mode=6755 -C $root/libexec matrixkv-as-user
chmod 0775 $root/folders/data $root/folders/data/matrixkv
chmod 1777 $root/folders/tmp
# The classic builder is in every engine, and asks no registry.
DOCKER_BUILDKIT=0 docker build -t "$image" -f "$file.prebuilt" .
