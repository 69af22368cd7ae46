#!/usr/bin/env bash
# An API server has 150 MB of secrets under one prefix, which it lists as one page. It restarts, outlasts a rolling restart of the
# nodes, and serves again when a compaction has cured their full disks, which get their space back. Needs curl, and the right to mount
# a tmpfs.
# Exit status 77: that right or the programs cannot be had.
#   KUBERNETES=FOLDER   has kube-apiserver and kubectl; else micromamba gets them from conda-forge
set -euo pipefail
cd "$(dirname "$0")/../../.."
. tests/soak/etcd/common.sh
. tests/support/kubernetes.sh
SECRETS=200
finish() {
    for node in "${nodes[@]}"; do umount -l "$work/node$node" 2>/dev/null || true; done
    cleanup
}
trap finish EXIT
for node in "${nodes[@]}"; do
    mkdir "$work/node$node"
    mount -t tmpfs -o size=1100m tmpfs "$work/node$node" || { echo "skipped: this user may not mount a disk" && exit 77; }
done
# shellcheck disable=SC2119 # No further packages are needed.
get_kubernetes
make_kubeconfig $((base + 30))
kubectl() { "$KUBERNETES/kubectl" --request-timeout 60s "$@"; }
start_api_server() {
    # Without compactions of its own, so that history can fill the disks.
    api_server --etcd-servers "http://${endpoints//,/,http://}" --etcd-compaction-interval 0 &
    pids[10]=$!
    within 200 "the API server is ready" kubectl get --raw /readyz
}
api() {
    curl -fsS --cacert "$work/api/apiserver.crt" -H "Authorization: Bearer $(<"$work/token")" "${@:2}" "https://127.0.0.1:$api_port/api/v1/$1"
}
has_all_secrets() { [ "$(api namespaces/default/secrets -H 'Accept: application/json;as=Table;g=meta.k8s.io;v=v1' | jq '.rows | length')" -eq $SECRETS ]; }
writes() { kubectl annotate namespace default --overwrite "written=$RANDOM"; }

node_limits=$(printf '[limits]\nmemory-max = "512MB"\ndisk-reserve = "128MB"')
start_all
start_api_server
head -c 750000 /dev/urandom >"$work/value"
for number in $(seq $SECRETS); do
    printf '{"metadata": {"name": "secret-%s"}, "data": {"value": "%s"}}' "$number" "$(base64 -w 0 "$work/value")" >"$work/secret.json"
    api namespaces/default/secrets -H 'Content-Type: application/json' --data-binary "@$work/secret.json" -o /dev/null || fail "secret $number"
done
kill_hard 10
start_api_server
within 60 "the restarted API server has all secrets" has_all_secrets

for node in "${nodes[@]}"; do
    within 60 "node$node may stop" ctl "$(http "$node")" status --can-stop "node$node"
    stop "$node"
    within 10 "the API server writes without node$node" writes
    start "$node"
    within 60 "node$node has rejoined" ctl "$(http "$node")" health --ready --strict
done

export ETCDCTL_ENDPOINTS=$endpoints ETCDCTL_COMMAND_TIMEOUT=30s
# The first refusals pass, when the raft logs are compacted.
stays_full() {
    for _ in $(seq 1000); do etcdctl put filler <"$work/value" || break; done
    sleep 3
    etcdctl alarm list | grep NOSPACE && ! writes
}
within 300 "the disks are full" stays_full
has_all_secrets || fail "the secrets cannot be read from full disks"
used_megabytes() { df --output=used -BM "$work/node$1" | tr -dc 0-9; }
used_when_full=()
for node in "${nodes[@]}"; do used_when_full[node]=$(used_megabytes "$node"); done
etcdctl compact "$(etcdctl get none -w json | jq .header.revision)"
within 120 "the API server writes again" writes
within 60 "the API server is ready again" kubectl get --raw /readyz
# Writes resume as soon as a little space is free. But the filler's history is most of each disk, and all of it must go.
is_half_freed() { [ "$(used_megabytes "$1")" -le $((used_when_full[$1] / 2)) ]; }
for node in "${nodes[@]}"; do
    within 180 "node$node has freed half of its ${used_when_full[node]} MB" is_half_freed "$node"
    say "node$node uses $(used_megabytes "$node") MB"
done
has_all_secrets || fail "the compaction has cost secrets"
ctl "$(http 0)" etcd list
kill_hard 10
stop_all
