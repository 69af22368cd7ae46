#!/usr/bin/env bash
# Packs two archives: what a machine needs to run a node (a static binary, a configuration for one node, units for systemd), and
# the simulator, with the guide for testing other stores. They are in target/dist, with their checksums and the files for
# debuggers. The same commit gives the same archives. Needs binutils.
#   SKIP_BUILD=1   take the static binary that is there
#   CARGO_PROFILE=release   a quicker build than that of `dist`
set -euo pipefail
cd "$(dirname "$0")/.."
dist=$PWD/target/dist
rm -rf "$dist"

# begin PROGRAM: makes the folder $dist/$name for the archive of a program, which is built as $static.
begin() {
    program=$1
    version=$("$static" --version | cut -d' ' -f2)
    name=$program-$version-$host
    mkdir -p "$dist/$name"
    stripped "$dist/$name/$program"
    mv "$static.debug" "$dist/$name.debug"
    cp LICENSE CHANGELOG.md "$dist/$name/"
    bash .ci/notices.sh "$program" >"$dist/$name/NOTICES"
}
# pack: makes an archive of that folder.
pack() {
    tar --sort=name --mode=u=rwX,go=rX --owner=0 --group=0 --numeric-owner --mtime="@$(git log -1 --format=%ct)" \
        -C "$dist" -c "$name" | gzip -n9 >"$dist/$name.tar.gz"
    rm -r "${dist:?}/$name"
}
profile=${CARGO_PROFILE:-dist}
. .ci/static.sh
begin matrixkv
"$static" config default | sed 's|^dir-data = .*|dir-data = "/var/lib/matrixkv"|' >"$dist/$name/matrixkv.toml"
cp cfg/matrixkv.service cfg/matrixkv-backup.service "$dist/$name/"
pack
build_simulator
begin matrixkv-sim
cp docs/testing/your-store.md "$dist/$name/testing-your-store.md"
cp -r docs/testing/card.svg sim/tests/targets/store.{py,toml} cfg/targets cfg/profiles "$dist/$name/"
pack
cd "$dist"
sha256sum -- *.tar.gz *.debug >SHA256SUMS

# As someone who has just fetched them.
unpacked=$(mktemp -d)
trap 'rm -r "$unpacked"' EXIT
sha256sum --check --quiet SHA256SUMS
for archive in *.tar.gz; do tar -xzf "$archive" -C "$unpacked"; done
cd "$unpacked"
matrixkv-"$version-$host"/matrixkv config check matrixkv-"$version-$host"/matrixkv.toml
matrixkv-sim-"$version-$host"/matrixkv-sim twice --seeds 1..3 --seconds 10
(cd "matrixkv-sim-$version-$host" && ./matrixkv-sim chaos --target store.toml --seconds 10 | grep '^seed .*operations')
for program in matrixkv matrixkv-sim; do
    path=$program-$version-$host/$program
    [ "$("$path" --version | cut -d' ' -f1,2)" = "$program $version" ]
    ! readelf --wide --program-headers "$path" | grep INTERP || { echo "$program needs libraries of this machine"; exit 1; }
done
du -h "$dist"/* | sed "s|$dist/||"
