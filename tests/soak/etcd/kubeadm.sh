#!/usr/bin/env bash
# The preflight of `kubeadm init` accepts three nodes as its external etcd, and refuses them when one reports an old version.
# Exit status 77: kubeadm or the right to make namespaces cannot be had.
#   KUBERNETES=FOLDER   has kubeadm; else micromamba gets it from conda-forge
set -euo pipefail
cd "$(dirname "$0")/../../.."
unshare --net --mount true || { echo "skipped: this user may not make namespaces" && exit 77; }
. tests/soak/etcd/common.sh
. tests/support/kubernetes.sh
# The downloads need the machine's network. The rest runs in a network of its own, since the preflight binds the ports of Kubernetes.
if [ "${1:-}" != isolated ]; then
    # shellcheck disable=SC2119 # No further packages are needed.
    get_kubernetes
    ETCD=$(dirname "$(command -v etcd)") unshare --net bash tests/soak/etcd/kubeadm.sh isolated
    exit
fi
ip link set lo up

# kubeadm can write only to $work, and finds no program, such as systemctl or modprobe, by which it could change the machine.
kubeadm() {
    # shellcheck disable=SC2016 # The inner shell expands these.
    unshare --mount sh -c 'mount --bind "$0" "$0" && mount -o remount,bind,ro / && exec "$@"' "$work" \
        env -i PATH="$work/none" HOME="$work" KUBEADM_INIT_DRYRUN_DIR="$work" "$KUBERNETES/kubeadm" "$@"
}
version=$(kubeadm version -o short)
# kubeadm refuses to advertise a loopback address. Nothing connects to this one, which is reserved for examples.
cat >"$work/kubeadm.yaml" <<END
apiVersion: kubeadm.k8s.io/v1beta4
kind: InitConfiguration
localAPIEndpoint: { advertiseAddress: 203.0.113.1 }
nodeRegistration: { name: localhost, criSocket: "unix://$work/no-runtime.sock" }
---
apiVersion: kubeadm.k8s.io/v1beta4
kind: ClusterConfiguration
kubernetesVersion: ${version%%-*}
certificatesDir: $work/pki
etcd: { external: { endpoints: ["http://${endpoints//,/\", \"http://}"] } }
END
ignored=
preflight() {
    kubeadm init phase preflight --dry-run --config "$work/kubeadm.yaml" --ignore-preflight-errors "$ignored" >"$work/kubeadm.out" 2>&1
}
failed_checks() { sed -nE 's/.*\[ERROR ([^]]+)\].*/\1/p' "$work/kubeadm.out" | sort -u; }

start_all
# This machine is no node of Kubernetes. A first run finds the checks that fail for that reason, and only those are ignored.
preflight || true
ignored=$(failed_checks | sed '/etcd/Id' | paste -sd ,)
say "checks of the machine that are ignored: ${ignored:-none}"
preflight || fail "kubeadm $version refuses the nodes"
! grep -i 'WARNING.*etcd' "$work/kubeadm.out" || fail "kubeadm $version warns of the nodes"
say "kubeadm $version accepts the nodes"

# The control changes the last endpoint, which shows too that kubeadm asks them all.
stop 2
MATRIXKV_ETCD_REPORTED_VERSION=3.4.0 start 2
within 60 "node2 is ready, and reports an old version" is_ready 2
! preflight || fail "kubeadm accepts version 3.4.0, so its check shows nothing"
[ "$(failed_checks)" = ExternalEtcdVersion ] || fail "kubeadm fails for another reason than the version"
grep -F 3.4.0 "$work/kubeadm.out" || fail "kubeadm does not name the old version"
say "kubeadm refuses the old version"
stop_all
