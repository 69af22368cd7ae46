# shellcheck shell=bash disable=SC2154
# Sourced by scripts that run the API server of Kubernetes, with its files in their folder $work.

# get_kubernetes PACKAGE...: unless KUBERNETES names their folder, gets the programs of Kubernetes and these from conda-forge.
get_kubernetes() {
    [ -z "${KUBERNETES:-}" ] || return 0
    command -v micromamba >/dev/null || { echo "skipped: neither KUBERNETES nor micromamba is there" && exit 77; }
    micromamba create -q -y -p "$work/tools" -c conda-forge kubernetes-server kubernetes-client "$@" ||
        { echo "skipped: micromamba cannot get the programs of Kubernetes" && exit 77; }
    export KUBERNETES=$work/tools/bin
}

# make_kubeconfig PORT: makes kubectl the administrator of an API server at this port.
make_kubeconfig() {
    local token
    api_port=$1 token=$(openssl rand -hex 16)
    echo "$token" >"$work/token"
    openssl genrsa -out "$work/accounts.key" 2048
    echo "$token,admin,admin,system:masters" >"$work/tokens.csv"
    export KUBECONFIG=$work/kubeconfig KUBECACHEDIR=$work/cache
    cat >"$KUBECONFIG" <<END
clusters: [{ name: test, cluster: { server: "https://127.0.0.1:$api_port", certificate-authority: api/apiserver.crt } }]
users: [{ name: admin, user: { token: "$token" } }]
contexts: [{ name: test, context: { cluster: test, user: admin } }]
current-context: test
END
}

# api_server FLAG... &
api_server() {
    exec "$KUBERNETES/kube-apiserver" --cert-dir "$work/api" --bind-address 127.0.0.1 --secure-port "$api_port" \
        --advertise-address 127.0.0.1 --endpoint-reconciler-type none --token-auth-file "$work/tokens.csv" \
        --service-cluster-ip-range 10.96.0.0/24 --service-account-issuer matrixkv-test \
        --service-account-key-file "$work/accounts.key" --service-account-signing-key-file "$work/accounts.key" "$@" >>"$work/api.log" 2>&1
}
