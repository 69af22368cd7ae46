#!/usr/bin/env bash
# Kubernetes runs on five nodes and a hundred shards, and each disk hangs in turn. The controller manager, which exits if it
# cannot renew its lease for ten seconds, must keep its leadership. Needs cc, curl, jq, and a binary that is linked dynamically.
# Exit status 77: the programs cannot be had.
#   KUBERNETES=FOLDER   has kube-apiserver, kube-controller-manager and kubectl; else micromamba gets them from conda-forge
set -euo pipefail
cd "$(dirname "$0")/../../.."
. tests/soak/etcd/common.sh
. tests/support/kubernetes.sh
# Longer than the lease of 15 s, and shorter than `limits.disk-stall-max`, at which the node would exit.
HANG_SECONDS=25
# Values of 200 kB, which make the shards of 1MB split.
FILLERS=300
SHARDS_MIN=100
CONTROLLERS=11
WRITERS=(12 13 14 15 16)
nodes=(0 1 2 3 4)
endpoints+=,$(etcd_addr 3),$(etcd_addr 4)
# The replicas of a hung disk stay, as they do by default.
has_short_down_times=false

# shellcheck disable=SC2119 # No further packages are needed.
get_kubernetes
make_kubeconfig $((base + 50))
kubectl() { "$KUBERNETES/kubectl" --request-timeout 10s "$@"; }
leadership() {
    kubectl -n kube-system get lease kube-controller-manager -o json |
        jq -ce '.spec | select(.holderIdentity) | [.holderIdentity, .acquireTime, .leaseTransitions]'
}
# renewals NODE: how often the lease was written. The API server would ask the hung node too.
renewals() {
    etcdctl --endpoints "$(etcd_addr "$1")" get /registry/leases/kube-system/kube-controller-manager -w json | jq -e '.kvs[0].version'
}
has_more_renewals() { [ "$(renewals "$1")" -gt "$2" ]; }
has_load() { etcdctl --endpoints "$endpoints" get --prefix load/20/ --limit 1 -w json | jq -e '.count >= 3'; }
has_shards() { [ "$(curl -fsS "http://$(http 0)/shards" | jq '.shards | length')" -ge "$1" ]; }
# write_through NODE &: keeps the sequencer at work, as the kubelets of a real cluster would. Each key is new, so the sequencer has to
# read it from its shard.
write_through() {
    jq -nr --arg node "$1" --arg url "http://$(etcd_addr "$1")/v3/kv/put" --argjson fillers $FILLERS 'range(10000) |
        {key: "load/\(. % $fillers)/\($node)/\(.)" | @base64} | "next\nurl = \($url)\nmax-time = 0.5\ndata = \(tojson)"' |
        tail -n +2 >"$work/writes$1"
    exec curl --silent --rate 10/s --config "$work/writes$1" >/dev/null 2>&1
}
assert_controllers_run() {
    kill -0 "${pids[CONTROLLERS]}" 2>/dev/null || fail "the controller manager has exited $1"
}

cc -shared -fPIC -o "$work/hung_syncs.so" tests/support/hung_syncs.c
node_arguments=(--shard-capacity=1MB)
for node in "${nodes[@]}"; do
    node_prefix=(env "LD_PRELOAD=$work/hung_syncs.so" "HUNG_SYNCS=$work/hung$node")
    start "$node"
done
for node in "${nodes[@]}"; do within 60 "node$node is ready" is_ready "$node"; done
within 60 "every shard has three voters" has_three_voters

api_server --etcd-servers "http://${endpoints//,/,http://}" &
pids[10]=$!
within 300 "the API server is ready" kubectl get --raw /readyz
head -c 200000 /dev/urandom >"$work/value"
for number in $(seq $FILLERS); do etcdctl --endpoints "$endpoints" put "load/$number" <"$work/value" >/dev/null; done
within 180 "the keyspace has split" has_shards $SHARDS_MIN
"$KUBERNETES/kube-controller-manager" --kubeconfig "$KUBECONFIG" --secure-port 0 \
    --controllers deployment,replicaset,garbagecollector,namespace,serviceaccount >"$work/controllers.log" 2>&1 &
pids[CONTROLLERS]=$!
within 120 "the controller manager leads" leadership
first_leadership=$(leadership)
for node in "${nodes[@]}"; do
    write_through "$node" &
    pids[WRITERS[node]]=$!
done
within 20 "other clients write" has_load

for hung in "${nodes[@]}"; do
    # Leaders that move by themselves would dodge the fault.
    within 180 "the cluster is calm" ctl "$(http 0)" settled --even 1000 --calm 3 --wait 10
    : >"$work/hung$hung"
    struck=$SECONDS
    within 10 "a sync of node$hung hangs" test -s "$work/hung$hung"
    while ((SECONDS - struck < HANG_SECONDS)); do
        assert_controllers_run "$((SECONDS - struck)) s after the disk began to hang"
        sleep 0.5
    done
    sound=$(((hung + 1) % 5))
    renewed=$(renewals $sound) || fail "node$sound cannot read the lease"
    within 15 "the lease is renewed while the disk still hangs" has_more_renewals $sound "$renewed"
    kill -0 "${pids[hung]}" || fail "node$hung has exited, so its disk has not hung throughout"
    rm "$work/hung$hung"
    within 60 "node$hung works again" ctl "$(http "$hung")" health --ready --strict
    assert_controllers_run "when the disk worked again"
    [ "$(leadership)" = "$first_leadership" ] || fail "the lease has changed hands: $first_leadership, and now $(leadership)"
done
say "the controller manager has kept its leadership; updates of its lease that failed: $(grep -c 'Failed to update lock' "$work/controllers.log")"
for process in "${WRITERS[@]}" $CONTROLLERS 10; do kill_hard "$process"; done
stop_all
