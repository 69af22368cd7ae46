#!/usr/bin/env bash
# Makes the image `matrixkv`: from source where the base images can be had, else around a static binary that is built
# here.
#   IMAGE=NAME                      another name for the image
#   BUILD_IMAGE=, RUNTIME_IMAGE=    other base images
#   PREBUILT=1                      do not look for base images
set -euo pipefail
cd "$(dirname "$0")/.."
image=${IMAGE:-matrixkv}
build_image=${BUILD_IMAGE:-rust:1.95-bookworm}
runtime_image=${RUNTIME_IMAGE:-debian:bookworm-slim}
docker version >/dev/null || { echo "docker: no engine answers"; exit 1; }

is_to_be_had() { docker image inspect "$1" >/dev/null 2>&1 || timeout 300 docker pull -q "$1" >/dev/null 2>&1; }

if [ -z "${PREBUILT:-}" ] && is_to_be_had "$runtime_image" && is_to_be_had "$build_image"; then
    echo "docker: building $image from source on $build_image and $runtime_image"
    docker build -t "$image" -f docker/Dockerfile \
        --build-arg "BUILD_IMAGE=$build_image" --build-arg "RUNTIME_IMAGE=$runtime_image" .
    exit
fi

echo "docker: building a static binary here, and $image around it without a base image"
profile=release
. .ci/static.sh
trap 'rm -f docker/prebuilt/matrixkv' EXIT
stripped docker/prebuilt/matrixkv
# git keeps no mode of a folder.
chmod 1777 docker/rootfs/tmp
echo "docker: the names of its functions, for a profiler, are also in $static.debug"
# Without BuildKit, which would want to look base images up that this stage does not use.
DOCKER_BUILDKIT=0 docker build --target prebuilt -t "$image" -f docker/Dockerfile .
