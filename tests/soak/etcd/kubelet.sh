#!/usr/bin/env bash
# A whole Kubernetes node runs pods on three nodes with TLS, which have an encrypted continuous backup. A rollout completes although the
# node of the sequencer is killed during it. Then a namespace is deleted, and the script in docs/etcd.md restores it while Kubernetes
# runs: its objects are the old ones, its pods run again, and later changes elsewhere stay.
# Needs the release binary, root, age, jq, containerd, runc and a static busybox. Exit status 77: the sandbox or a program cannot be had.
#   KUBERNETES=FOLDER   has the servers of Kubernetes, kubelet and kubectl; else micromamba gets them from conda-forge
#   MANUAL=FILE         another docs/etcd.md, for example to see the test fail with another order of the restores
set -euo pipefail
cd "$(dirname "$0")/../../.."
. tests/support/kubernetes.sh
. tests/support/kubelet.sh

if [ "${1:-}" != inside ]; then
    work=$(mktemp -d)
    trap 'rm -rf "$work"' EXIT
    get_kubernetes kubernetes-node
    TMPDIR=$work in_sandbox bash tests/soak/etcd/kubelet.sh inside
    exit
fi

. tests/support/nodes.sh
# The processes end with the sandbox, and the folder can be removed only when the mounts of the containers have ended too.
trap - EXIT
prepare_sandbox
export no_proxy='*' XDG_STATE_HOME=$work/state
nodes=(0 1 2) serves_etcd=true all=$without3
series=$work/backups
declare -A services
kubectl() { "$KUBERNETES/kubectl" --request-timeout 60s "$@"; }

use_secret
certs=$work/certs
"$binary" cert client kubernetes --secret "$secret" --dir "$certs" >/dev/null
start_all
within 30 "the user of the certificate is added" ctl "$all" user add kubernetes --write kubernetes/
age-keygen -o "$work/key" 2>/dev/null
"$binary" ctl --secret "$secret" --node "$all" backup "$series" --follow --encrypt-to "$(age-keygen -y "$work/key")" \
    >"$work/backup.log" 2>&1 &
services[backup]=$!

run_containerd &
services[containerd]=$!
within 60 "containerd answers" ctr version
import_image
make_kubeconfig $((base + 30))
api_server --etcd-servers "https://$(etcd_addr 0),https://$(etcd_addr 1),https://$(etcd_addr 2)" \
    --etcd-cafile "$certs/ca.crt" --etcd-certfile "$certs/kubernetes.crt" --etcd-keyfile "$certs/kubernetes.key" \
    --kubelet-preferred-address-types InternalIP &
services[kube-apiserver]=$!
within 300 "the API server is ready" kubectl get --raw /readyz
# With their leader elections, these two exit if they cannot renew their leases for ten seconds.
for program in kube-controller-manager kube-scheduler; do
    "$KUBERNETES/$program" --kubeconfig "$KUBECONFIG" --secure-port 0 >"$work/$program.log" 2>&1 &
    services[$program]=$!
done
run_kubelet &
services[kubelet]=$!
within 300 "the node of Kubernetes is ready" kubectl wait --for condition=Ready node/worker

for namespace in shop shop-old office; do kubectl create namespace $namespace; done
kubectl -n office create configmap changed --from-literal text=earlier
kubectl -n office create configmap deleted
kubectl -n shop create configmap page --from-literal text=welcome
kubectl -n shop create secret generic password --from-literal text=swordfish
kubectl -n shop create service clusterip web --tcp 80
kubectl -n shop create -f - <<END
apiVersion: apps/v1
kind: Deployment
metadata: { name: web }
spec:
  replicas: 3
  # The rollout replaces one pod at a time, and so lasts long enough for a kill.
  minReadySeconds: 5
  strategy: { rollingUpdate: { maxSurge: 1, maxUnavailable: 0 } }
  selector: { matchLabels: { app: web } }
  template:
    metadata: { labels: { app: web } }
    spec:
      hostNetwork: true
      terminationGracePeriodSeconds: 1
      volumes: [{ name: page, configMap: { name: page } }]
      containers:
        - name: web
          image: $image
          imagePullPolicy: Never
          volumeMounts: [{ name: page, mountPath: /page }]
          env:
            - { name: VERSION, value: "1" }
            - { name: PASSWORD, valueFrom: { secretKeyRef: { name: password, key: text } } }
END
# has_containers COUNT: each pod has two, with its pause container.
has_containers() { [ "$(ctr --namespace k8s.io tasks list | grep -c RUNNING)" -eq "$1" ]; }
# The status of a restored object is that of the backup, so only a command in each pod shows that it runs.
# runs_version VERSION
runs_version() {
    local pod
    kubectl -n shop rollout status deployment/web --watch=false | grep -q 'successfully rolled out' && has_containers 6 || return 1
    # shellcheck disable=SC2016 # The pod's shell expands these.
    for pod in $(kubectl -n shop get pods -o name); do
        kubectl -n shop exec "$pod" -- sh -c 'echo $VERSION $PASSWORD $(cat /page/text)' || echo failed
    done | cmp - <(for _ in 1 2 3; do echo "$1 swordfish welcome"; done)
}
# has_pod_of VERSION
has_pod_of() {
    kubectl -n shop get pods -o json | jq -e --arg version "$1" 'any(.items[].spec.containers[0].env[0]; .value == $version)' >/dev/null
}
within 300 "three pods run version 1" runs_version 1

victim=$(ctl "$all" -o json etcd list | jq -er '.keyspaces[0].sequencer | ltrimstr("node")')
kubectl -n shop set env deployment/web VERSION=2
within 120 "the rollout has begun" has_pod_of 2
kill_hard "$victim"
within 60 "node$victim, the sequencer, is killed before the rollout's end" has_pod_of 1
within 300 "the rollout is complete without node$victim" runs_version 2
start "$victim"
within 120 "node$victim has rejoined" ctl "$(http "$victim")" health --ready --strict

# An object that a controller has made anew has another UID.
objects() {
    kubectl get namespace shop --no-headers -o custom-columns=:.kind,:.metadata.uid
    kubectl -n shop get deployments,replicasets,configmaps,secrets,serviceaccounts,services --no-headers \
        -o custom-columns=:.kind,:.metadata.name,:.metadata.uid,:.spec.clusterIP
}
newest_point() { "$binary" ctl -o json backups "$series" | jq -er '.periods[-1].to'; }
has_point_after() { [ "$(newest_point | jq -R fromdate)" -gt "$1" ]; }
objects >"$work/objects"
within 120 "the backup has the new version" has_point_after $((EPOCHSECONDS + 5))
moment=$(newest_point)

# The key of the namespace `shop` is a prefix of that of `shop-old`, which must stay deleted.
kubectl delete namespace shop shop-old --timeout 300s
within 120 "the containers are gone" has_containers 0
kubectl -n office patch configmap changed --patch '{"data": {"text": "later"}}'
kubectl -n office delete configmap deleted
within 120 "the backup has the deletion" has_point_after $((EPOCHSECONDS + 5))

ctl "$all" restore "$series" --identity "$work/key" --at "$moment" --keyspace kubernetes --prefix /registry/deployments/shop/ --dry-run
[ -z "$(kubectl -n shop get deployments -o name)" ] || fail "a dry run has restored the deployment"

awk '/^#+ Restore a namespace/ { found = 1 } found && /^```/ { if (fences++) exit; next } fences' "${MANUAL:-docs/etcd.md}" |
    sed -E "s|DIR --at [^ ]+|$series --identity $work/key --at $moment|" >"$work/recipe.sh"
install -d "$work/bin" && ln -s "$binary" "$work/bin/matrixkv"
PATH=$work/bin:$PATH MATRIXKV_NODES=$all MATRIXKV_SECRET=$secret bash "$work/recipe.sh" >"$work/recipe.out" 2>&1 ||
    fail "the script of the manual"
say "the script of the manual has ended"
within 300 "the pods of the restored namespace run" runs_version 2
objects | diff "$work/objects" - || fail "the namespace has other objects than before its deletion"
[ "$(kubectl -n office get configmap changed -o 'jsonpath={.data.text}')" = later ] || fail "a later change is undone"
revived=$(kubectl -n office get configmap/deleted namespace/shop-old --ignore-not-found -o name)
[ -z "$revived" ] || fail "a deletion outside of the namespace is undone: $revived"
for service in "${!services[@]}"; do kill -0 "${services[$service]}" || fail "$service has exited"; done
say "the namespace has its old objects, later changes stay, and no service has exited"
