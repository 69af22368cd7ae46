#!/usr/bin/env bash
# Prints a folder that has the newest etcd of Debian unstable, since the stable releases are years behind. It is unpacked into
# target/etcd at the first call. The machine's own lists of sources stay as they are.
#   tests/bench/newest-etcd.sh [SUITE]   the etcd of another suite of Debian, such as trixie, in target/etcd-SUITE
set -euo pipefail
cd "$(dirname "$0")/../.."
folder=$PWD/target/etcd${1:+-$1}
if [ ! -x "$folder/usr/bin/etcdctl" ]; then
    mkdir -p "$folder/lists/partial" && cd "$folder"
    apt-get indextargets --format "deb \$(REPO_URI) ${1:-sid} main" 'Label: Debian' | sort -u >sources.list
    options=(-o "Dir::Etc::SourceList=$PWD/sources.list" -o Dir::Etc::SourceParts=- -o "Dir::State::Lists=$PWD/lists" -o "Dir::Cache=$PWD")
    { apt-get "${options[@]}" update && apt-get "${options[@]}" download etcd-server etcd-client; } >&2
    for package in etcd-*.deb; do dpkg -x "$package" .; done
fi
"$folder/usr/bin/etcd" --version >/dev/null
echo "$folder/usr/bin"
