#!/usr/bin/env bash
# Kubernetes moves from a real etcd to three nodes with TLS, where its client certificate names its user. Then its controllers create,
# scale and collect objects while each node is killed in turn, and a watch of kubectl misses nothing. There is no kubelet, so pods stay
# pending. Needs jq too. Exit status 77: the programs cannot be had.
#   KUBERNETES=FOLDER   has kube-apiserver, kube-controller-manager and kubectl; else micromamba gets them from conda-forge
set -euo pipefail
cd "$(dirname "$0")/../../.."
. tests/soak/etcd/common.sh
. tests/support/kubernetes.sh
# A signal runs the trap with the redirections of the command that it interrupts, and `within` discards all output.
exec {terminal}>&2
finish() {
    if [[ $? -ne 0 && -e $work/api.log ]]; then
        { echo "the end of the API server's log:" && tail -n 40 "$work/api.log"; } >&"$terminal" || true
    fi
    cleanup
}
trap finish EXIT
# shellcheck disable=SC2119 # No further packages are needed.
get_kubernetes
make_kubeconfig $((base + 30))
kubectl() { "$KUBERNETES/kubectl" --request-timeout 60s "$@"; }
start_api_server() {
    api_server "$@" &
    pids[10]=$!
    within 300 "the API server is ready" kubectl get --raw /readyz
}
versions() { kubectl get namespaces,configmaps,secrets,deployments -A -o custom-columns=:.metadata.uid,:.metadata.resourceVersion; }

start_real_etcd
start_api_server --etcd-servers "http://$real"
kubectl create namespace shop
kubectl -n shop create secret generic password --from-literal=password=swordfish
kubectl -n shop create deployment web --image=web --replicas=3
versions >"$work/versions"
kill_hard 10

use_secret
certs=$work/certs
"$binary" cert client kubernetes --secret "$secret" --dir "$certs"
start_all
within 30 "the user of the certificate is added" ctl "$(http 0)" user add kubernetes --write kubernetes/
ctl "$(http 0)" etcd import --from "http://$real" --user kubernetes || fail "the import"
kill_hard 8

start_api_server --etcd-servers "https://${endpoints//,/,https://}" --etcd-compaction-interval 20s \
    --etcd-cafile "$certs/ca.crt" --etcd-certfile "$certs/kubernetes.crt" --etcd-keyfile "$certs/kubernetes.key"
versions | diff "$work/versions" - || fail "the import has changed objects or their versions"
# With its leader election, the controller manager exits if it cannot renew its lease for ten seconds.
"$KUBERNETES/kube-controller-manager" --kubeconfig "$KUBECONFIG" --secure-port 0 \
    --controllers deployment,replicaset,garbagecollector,namespace,serviceaccount >"$work/controllers.log" 2>&1 &
pids[11]=$!
has_pods() { [ "$(kubectl -n shop get pods -o name | wc -l)" -eq "$1" ]; }
within 120 "the imported deployment has its pods" has_pods 3

"$KUBERNETES/kubectl" -n shop get configmaps --watch -o name >"$work/watched" 2>"$work/watch.log" &
pids[12]=$!
change_objects() {
    # A write fails if its node dies before the answer, and may have happened. Both of these can be repeated.
    within 60 "the deployment is scaled" kubectl -n shop scale deployment web --replicas="$1"
    kubectl -n shop create configmap "map-$1" --dry-run=client -o yaml >"$work/map.yaml"
    within 60 "a config map is written" kubectl apply -f "$work/map.yaml"
    within 120 "the deployment has $1 pods" has_pods "$1"
    within 60 "the watch has the config map" grep -x "configmap/map-$1" "$work/watched"
}
while_killed 0 change_objects 20
while_killed 1 change_objects 5
while_killed 2 change_objects 12
[ -z "$(sort "$work/watched" | uniq -d)" ] || fail "the watch has an event twice"
[ "$(kubectl -n shop get pods --chunk-size 5 -o name | sort -u | wc -l)" -eq 12 ] || fail "a list in pages"

kubectl -n shop delete deployment web
within 120 "the garbage collector has deleted the pods" has_pods 0
kubectl delete namespace shop --timeout 120s
is_compacted() {
    etcdctl --endpoints "$endpoints" --cacert "$certs/ca.crt" --cert "$certs/kubernetes.crt" --key "$certs/kubernetes.key" \
        get compact_rev_key --print-value-only | awk '$1 > 0 { found = 1 } END { exit !found }'
}
within 60 "the API server compacts" is_compacted
kill -0 "${pids[11]}" || fail "the controller manager has lost its lease"
for process in 12 11 10; do kill_hard $process; done
stop_all
