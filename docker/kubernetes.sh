#!/usr/bin/env bash
# A real kube-apiserver accepts docker/kubernetes/ under the strictest pod security standard. Then the pods of the
# StatefulSet that it has stored run as containers, with their names, variables, probes and limits. No kubelet takes part.
# Exit status 77: no engine answers, or the programs of Kubernetes cannot be had.
#   KUBERNETES=FOLDER   has kube-apiserver, kubectl and etcd; else micromamba gets them from conda-forge
#   SKIP_BUILD=1        use the image that is there
set -euo pipefail
cd "$(dirname "$0")/.."
# shellcheck source=docker/single.sh
. docker/single.sh
servers=()
trap '[ ${#servers[@]} -eq 0 ] || { kill -KILL "${servers[@]}" && wait; } 2>/dev/null; remove_labelled' EXIT
if [ -z "${KUBERNETES:-}" ]; then
    command -v micromamba >/dev/null || { echo "skipped: neither KUBERNETES nor micromamba is there"; exit 77; }
    micromamba create -q -y -p "$work/tools" -c conda-forge kubernetes-server kubernetes-client etcd
    KUBERNETES=$work/tools/bin
fi
[ -n "${SKIP_BUILD:-}" ] || bash docker/build.sh

namespace=shop port=$((20000 + RANDOM % 10000)) token=$(openssl rand -hex 16)
kubectl() {
    KUBECONFIG=/dev/null "$KUBERNETES/kubectl" --server "https://127.0.0.1:$port" --token "$token" --cache-dir "$work/cache" \
        --certificate-authority "$work/api/apiserver.crt" --namespace $namespace --warnings-as-errors "$@"
}
"$KUBERNETES/etcd" --data-dir "$work/etcd" --listen-peer-urls "http://127.0.0.1:$((port + 2))" \
    --listen-client-urls "http://127.0.0.1:$((port + 1))" --advertise-client-urls "http://127.0.0.1:$((port + 1))" \
    >"$work/etcd.log" 2>&1 &
servers+=($!)
openssl genrsa -out "$work/accounts.key" 2048
echo "$token,admin,admin,system:masters" >"$work/tokens.csv"
"$KUBERNETES/kube-apiserver" --etcd-servers "http://127.0.0.1:$((port + 1))" --cert-dir "$work/api" \
    --bind-address 127.0.0.1 --advertise-address 127.0.0.1 --endpoint-reconciler-type none --secure-port $port \
    --token-auth-file "$work/tokens.csv" --service-cluster-ip-range 10.96.0.0/24 --service-account-issuer matrixkv-test \
    --service-account-key-file "$work/accounts.key" --service-account-signing-key-file "$work/accounts.key" \
    >"$work/api.log" 2>&1 &
servers+=($!)
within 120 "the API server is ready" kubectl get --raw /readyz

# The commands of docs/containers.md.
matrixkv() { docker run --rm --label "$prefix" --user "$(id -u)" -v "$work:/work" -w /work matrixkv "$@"; }
matrixkv cert ca
matrixkv cert node matrixkv matrixkv.$namespace.svc localhost "*.matrixkv-peers.$namespace.svc"
kubectl create namespace $namespace
kubectl label namespace $namespace pod-security.kubernetes.io/warn=restricted
kubectl create secret generic matrixkv-tls --from-file="$work/certs/ca.crt" \
    --from-file=tls.crt="$work/certs/matrixkv.crt" --from-file=tls.key="$work/certs/matrixkv.key"
kubectl apply --validate=strict -f docker/kubernetes
kubectl get statefulset matrixkv -o json >"$work/set.json"
stored() { jq -r "$@" "$work/set.json"; }
pod() { stored ".spec.template.spec | $1"; }
main() { pod ".containers[0] | $1"; }

mkdir "$work/secret"
kubectl get secret "$(pod '.volumes[0].secret.secretName')" -o json | jq -r '.data | to_entries[] | "\(.key) \(.value)"' |
    while read -r name content; do base64 -d <<<"$content" >"$work/secret/$name"; done
chmod -R a+rX "$work/secret"
docker network create --label "$prefix" "$prefix" >/dev/null

# The variables of the pod NAME in the zone ZONE, as a kubelet expands them.
variables() {
    jq -r --arg name "$1" --arg zone "$2" '
        { "metadata.name": $name, "metadata.namespace": .metadata.namespace,
          "metadata.labels[\u0027topology.kubernetes.io/zone\u0027]": $zone } as $fields
        | reduce .spec.template.spec.containers[0].env[] as $next ({}; . as $known
            | .[$next.name] = ($next.value // $fields[$next.valueFrom.fieldRef.fieldPath] | gsub("\\$\\((?<name>\\w+)\\)"; $known[.name])))
        | to_entries[] | "\(.key)=\(.value)"' "$work/set.json"
    # Some of those that every pod gets for the service `matrixkv`.
    printf '%s\n' MATRIXKV_SERVICE_HOST=10.96.0.9 MATRIXKV_SERVICE_PORT=8080 MATRIXKV_SERVICE_PORT_REDIS=6379 \
        MATRIXKV_PORT=tcp://10.96.0.9:8080 MATRIXKV_PORT_6379_TCP_ADDR=10.96.0.9
}
# start NUMBER ZONE
start() {
    local name=matrixkv-$1
    docker volume create --label "$prefix" "$prefix-$1" >/dev/null
    docker run -d --label "$prefix" --name "$prefix-$1" --hostname "$name" --network "$prefix" \
        --network-alias "$name.$(stored .spec.serviceName).$namespace.svc" --env-file <(variables "$name" "$2") \
        --user "$(pod '.securityContext | "\(.runAsUser):\(.runAsGroup)"')" --memory "$(main '.resources.limits.memory | rtrimstr("i")')" \
        --cap-drop ALL --security-opt no-new-privileges --read-only --no-healthcheck \
        --stop-timeout "$(pod .terminationGracePeriodSeconds)" \
        -v "$prefix-$1:$(main '.volumeMounts[0].mountPath')" -v "$work/secret:$(main '.volumeMounts[1].mountPath'):ro" \
        --entrypoint "$(main '.command[0]')" "$(main .image)" >/dev/null
}
# probe NUMBER KIND
probe() {
    local words
    mapfile -t words < <(main ".$2Probe.exec.command[]")
    timeout "$(main ".$2Probe.timeoutSeconds")" docker exec "$prefix-$1" "${words[@]}"
}
is_not_ready() { ! probe "$1" readiness; }
ctl() { docker exec "$prefix-$1" matrixkv ctl "${@:2}"; }

start 2 c
start 1 b
within 30 "a pod without its peers has started" probe 1 startup
probe 1 liveness || fail "it would be restarted while it waits for its peers"
is_not_ready 1 || fail "it is ready without a cluster"
start 0 a
# A cluster that copies no zone to its pods.
start 3 ""
for number in 0 1 2 3; do within 90 "matrixkv-$number is ready" probe $number readiness; done
within 30 "a write" ctl 3 set k v
ctl 0 settled --calm 2 --wait 120
[[ $(ctl 0 stores -o json) = *'"zone","b"'* ]] || fail "the stores have no zones: $(ctl 0 stores -o json)"
! docker logs "$prefix-0" 2>&1 | grep MATRIXKV_ || fail "a variable gets a warning"

docker stop "$prefix-0" >/dev/null &
stopping=$!
within 5 "a pod that is told to stop is not ready" is_not_ready 0
[ "$(ctl 0 get k)" = v ] || fail "it does not serve during its shutdown delay"
wait $stopping
[ "$(docker inspect -f '{{.State.ExitCode}}' "$prefix-0")" = 0 ] || fail "it did not stop within its grace period"
docker rm "$prefix-0" >/dev/null
start 0 a
within 90 "its successor is ready" probe 0 readiness
[ "$(ctl 0 get k)" = v ] || fail "the key is lost"
echo "the manifests are accepted, and their pods serve"
