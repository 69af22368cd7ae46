# shellcheck shell=bash disable=SC2034
# Sourced by the scripts beside it: three nodes of nodes.sh that serve etcd's API, and etcd's own programs in PATH. All of them need the
# release binary, and the package python3-venv.
#   MATRIXKV=FILE   another binary
#   ETCD=FOLDER     has etcd and etcdctl 3.5; else they come from Debian unstable
. tests/support/nodes.sh
nodes=(0 1 2) serves_etcd=true
endpoints=$(etcd_addr 0),$(etcd_addr 1),$(etcd_addr 2)
PATH=${ETCD:-$(bash tests/bench/newest-etcd.sh)}:$PATH
export no_proxy='*'

# install_python PACKAGE...: puts a Python with these packages into PATH.
install_python() {
    "${PYTHON:-python3}" -m venv "$work/venv"
    "$work/venv/bin/pip" -q install --no-compile --disable-pip-version-check "$@"
    PATH=$work/venv/bin:$PATH
}
# The client whose generated messages the comparison uses too.
AETCD=(aetcd==1.0.0 grpcio==1.86.1 protobuf==7.37.1)

# One member of a real etcd, at the address $real.
real=127.0.0.1:$((base + 8))
start_real_etcd() {
    etcd --data-dir "$work/etcd" --unsafe-no-fsync --log-level error --listen-peer-urls "http://127.0.0.1:$((base + 9))" \
        --listen-client-urls "http://$real" --advertise-client-urls "http://$real" >"$work/etcd.log" 2>&1 </dev/null &
    pids[8]=$!
    within 30 "$(etcd --version | sed -n 1p) answers" etcdctl --endpoints "$real" endpoint health
}

# while_killed NODE COMMAND...: kills the node with -9, runs the command, and starts the node again.
while_killed() {
    kill_hard "$1"
    "${@:2}"
    start "$1"
    within 60 "node$1 has rejoined after kill -9" ctl "$(http "$1")" health --ready --strict
}
