#!/usr/bin/env bash
# The storage tests of Kubernetes and the integration tests of etcd, against our nodes. The tests and their Go compiler come from Debian
# unstable, and nothing is installed. upstream/suites.py lists the suites, and upstream/main.py says how a test is judged.
# Exit status 77: Debian's packages or the right to make namespaces cannot be had.
#   tests/soak/etcd/upstream.sh [SUITE...]   all suites by default
#   ONLY=PATTERN   runs the tests whose names match, also those that differ by design
#   JOBS=N         how many tests run side by side (default 3)
#   CACHE=FOLDER   keeps 4 GB of sources and builds, and the logs of failed tests (default target/upstream). Remove it for newer tests.
set -euo pipefail
cd "$(dirname "$0")/../../.."
unshare --net --pid --fork --mount-proc true || { echo "skipped: this user may not make namespaces" && exit 77; }
command -v apt-get >/dev/null || { echo "skipped: the tests come from Debian, and there is no apt-get here" && exit 77; }
. tests/soak/etcd/common.sh
cache=$(realpath -m "${CACHE:-target/upstream}")

# With an empty list of installed packages, apt downloads every dependency.
download() (
    mkdir -p "$cache"/apt/{lists,archives}/partial && cd "$cache/apt" && : >status || return
    # shellcheck disable=SC2016 # apt fills in the field.
    apt-get indextargets --format 'deb $(REPO_URI) sid main' 'Label: Debian' | sort -u >sources.list
    options=(-qq -o "Dir::Etc::SourceList=$PWD/sources.list" -o Dir::Etc::SourceParts=- -o "Dir::State::Lists=$PWD/lists"
        -o "Dir::State::Status=$PWD/status" -o "Dir::Cache=$PWD")
    apt-get "${options[@]}" update &&
        apt-get "${options[@]}" install --download-only --no-install-recommends golang-go golang-etcd-server-dev golang-k8s-apiserver-dev
)
if [ ! -d "$cache/debian" ]; then
    download || { echo "skipped: the packages of Debian unstable cannot be downloaded" && exit 77; }
    for package in "$cache"/apt/archives/golang-*.deb; do dpkg -x "$package" "$cache/apt/unpacked"; done
    # The folder gets its name last, so that an interrupted run leaves no half of it.
    mv "$cache/apt/unpacked" "$cache/debian"
    rm -r "$cache/apt"
fi

python3 -B tests/soak/etcd/upstream/main.py --cache "$cache" --scratch "$work" --matrixkv "$binary" --etcd "$(command -v etcd)" \
    --only "${ONLY:-}" --jobs "${JOBS:-3}" "$@" &
pids[9]=$!
wait "${pids[9]}"
