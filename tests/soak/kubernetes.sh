#!/usr/bin/env bash
# A real API server and controller manager start, drain, update and scale the pods of docker/kubernetes/ under load. This script
# starts them in namespaces without a route to any other network, and kubernetes/story.py has the steps and the checks.
# Needs the release binary and root. Exit status 77: namespaces or a program cannot be had.
#   KUBERNETES=FOLDER   has kube-apiserver, kube-controller-manager, kubectl and etcd; else micromamba gets them from conda-forge
#   MATRIXKV=FILE       another binary
#   MANIFESTS=FOLDER    other manifests, for example to see the test fail with a weaker readiness probe
set -euo pipefail
cd "$(dirname "$0")/../.."
. tests/support/kubernetes.sh

if [ "${1:-}" != inside ]; then
    skip() { echo "skipped: $*" && exit 77; }
    for program in ip tc nsenter openssl python3 age-keygen; do command -v $program >/dev/null || skip "there is no $program"; done
    # All processes of a pid namespace end with its first one.
    isolated=(unshare --net --mount --pid --fork --kill-child --mount-proc)
    "${isolated[@]}" true || skip "this user may make no namespaces"
    work=$(mktemp -d)
    trap 'rm -rf "$work"' EXIT
    get_kubernetes etcd
    "${isolated[@]}" bash tests/soak/kubernetes.sh inside "$work"
    exit
fi

work=$2 checkout=$PWD binary=$(realpath "${MATRIXKV:-target/release/matrixkv}")
manifests=$(realpath "${MANIFESTS:-docker/kubernetes}")
KUBERNETES=$(realpath "$KUBERNETES")
say() { echo "ok: $*"; }
fail() {
    echo "FAILED: $*"
    tail -n 8 "$work"/*.log
    exit 1
}
# shellcheck source=tests/support/within.sh
. tests/support/within.sh
cd "$work"
unset "${!MATRIXKV_@}"
export no_proxy='*' KUBERNETES PATH=$work/bin:$PATH
ip link set lo up
ip link add switch up type bridge
ip address add 10.1.0.1/16 dev switch

# The root folder of the pods stands in for the image.
mkdir -p image/{data/matrixkv,dev,etc/matrixkv,pod,proc,usr/local/bin}
install "$binary" image/usr/local/bin/matrixkv
{ ldd "$binary" || true; } | awk '{ for (i = 1; i <= NF; i++) if ($i ~ /^\//) print $i }' | xargs -r cp --parents -L -t image
echo 'hosts: files' >image/etc/nsswitch.conf
ln -s /pod/hosts image/etc/hosts
chmod -R a+rX image
sed -n 's/^ENV //p' "$checkout/docker/Dockerfile" | tail -n 1 >image.env

# The API server has no kubelet to pass `kubectl exec` to, so this kubectl runs the command through the pod's file `exec`.
mkdir bin
cat >bin/kubectl <<'END'
#!/usr/bin/env bash
if [[ " $* " =~ \ exec\ (-i\ )?([a-z0-9-]+)\ (-c\ matrixkv\ )?--\  ]]; then
    [ -n "${BASH_REMATCH[1]}" ] || exec </dev/null
    while [ "$1" != -- ]; do shift; done
    exec bash "${0%/*}/../running/${BASH_REMATCH[2]}/exec" "${@:2}"
fi
exec "$KUBERNETES/kubectl" --warnings-as-errors "$@"
END
chmod +x bin/kubectl

make_kubeconfig 6443
"$KUBERNETES/etcd" --data-dir etcd --unsafe-no-fsync >etcd.log 2>&1 &
api_server --etcd-servers http://127.0.0.1:2379 &
within 120 "the API server is ready" kubectl get --raw /readyz
"$KUBERNETES/kube-controller-manager" --kubeconfig kubeconfig --leader-elect=false --secure-port 0 \
    --controllers statefulset,disruption,endpointslice,serviceaccount >controllers.log 2>&1 &

# The commands of docs/containers.md, under the strictest pod security standard.
"$binary" secret cluster.secret >/dev/null
openssl x509 -in cluster.secret -out ca.crt
kubectl create namespace shop
kubectl label namespace shop pod-security.kubernetes.io/{warn,enforce}=restricted
within 60 "the controllers run" kubectl -n shop get serviceaccount default
kubectl -n shop create secret generic matrixkv-secret --from-file=cluster.secret
kubectl -n shop apply --validate=strict -f "$manifests"

python3 -B -u "$checkout/tests/soak/kubernetes/story.py" "$checkout/docker/kubernetes/update.sh" "$manifests"
