# shellcheck shell=bash disable=SC2154
# Sourced by a script that runs a real kubelet and containerd, with their files in its folder $work. Both expect to own their machine,
# so they get namespaces and control groups of their own, without a route to any other network.

# cgroup_hierarchies: prints the controllers of each hierarchy of cgroup v1, and this process's group in it.
cgroup_hierarchies() { awk -F: '$2 { print $2, $3 }' /proc/self/cgroup; }

# in_sandbox COMMAND...: runs the command, which must call `prepare_sandbox` first. Its processes and mounts end with it.
in_sandbox() {
    local program controllers parent group groups=() status=0
    local isolated=(unshare --net --mount --uts --ipc --cgroup --pid --fork --kill-child --mount-proc)
    for program in containerd ctr runc busybox ip; do
        command -v $program >/dev/null || { echo "skipped: there is no $program" && return 77; }
    done
    "${isolated[@]}" true || { echo "skipped: this user may make no namespaces" && return 77; }
    [ -w /sys/fs/cgroup/memory/cgroup.procs ] || { echo "skipped: the kubelet's sandbox needs a writable cgroup v1" && return 77; }
    # The new groups are children of the present ones, whose limits therefore still hold.
    while read -r controllers parent; do
        group=/sys/fs/cgroup/${controllers#name=}$parent/matrixkv-kubelet-$$
        mkdir "$group"
        groups+=("$group")
        if [ "$controllers" = cpuset ]; then cp "$group"/../cpuset.{cpus,mems} "$group"; fi
    done < <(cgroup_hierarchies)
    # A signal must not end this shell before it has removed the groups.
    trap : INT TERM
    (
        for group in "${groups[@]}"; do echo $BASHPID >"$group/cgroup.procs"; done
        exec "${isolated[@]}" "$@"
    ) || status=$?
    find "${groups[@]}" -depth -type d -delete
    return $status
}

# The kubelet refuses a loopback address for its node.
node_ip=10.9.0.1
prepare_sandbox() {
    local folder controllers setting
    [ $$ -eq 1 ] || fail "the sandbox may be prepared only by the command of in_sandbox"
    ip link set lo up
    ip address add $node_ip/32 dev lo
    hostname worker
    for folder in /run /var/lib /var/log; do mount -t tmpfs none $folder; done
    # A new mount of a hierarchy shows only the sandbox's group.
    umount --recursive /sys/fs/cgroup
    mount -t tmpfs none /sys/fs/cgroup
    while read -r controllers _; do
        mount --mkdir -t cgroup -o "${controllers/name=/none,name=}" none "/sys/fs/cgroup/${controllers#name=}"
    done < <(cgroup_hierarchies)
    mount --make-rshared /
    # The kubelet demands these settings, which no namespace isolates. It gets files that show them, and the kernel's own stay.
    for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
        kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
        echo "${setting#*=}" >"/run/${setting//\//.}"
        mount --bind "/run/${setting//\//.}" "/proc/sys/${setting%=*}"
    done
}

# The only image has a static busybox. It also stands in for the pause container.
image=local.invalid/busybox:1
import_image() {
    install -D "$(command -v busybox)" "$work/image/root/bin/busybox"
    for program in sh sleep cat; do ln -s busybox "$work/image/root/bin/$program"; done
    tar -C "$work/image/root" -cf "$work/image/layer.tar" .
    jq -n --arg layer "sha256:$(sha256sum <"$work/image/layer.tar" | cut -d' ' -f1)" --arg architecture "$(dpkg --print-architecture)" \
        '{os: "linux", $architecture, config: {Env: ["PATH=/bin"], Cmd: ["sleep", "86400"]}, rootfs: {type: "layers", diff_ids: [$layer]}}' \
        >"$work/image/config.json"
    jq -n --arg image $image '[{Config: "config.json", RepoTags: [$image], Layers: ["layer.tar"]}]' >"$work/image/manifest.json"
    tar -C "$work/image" -c manifest.json config.json layer.tar | ctr --namespace k8s.io images import - >/dev/null
}

# run_containerd &
run_containerd() {
    # Pods use the node's network, but a node is ready only if it has a configuration of CNI.
    mkdir "$work/cni"
    echo '{"cniVersion": "0.3.1", "name": "none", "type": "loopback"}' >"$work/cni/none.conf"
    cat >"$work/containerd.toml" <<END
version = 2
root = "$work/containerd"
disabled_plugins = ["io.containerd.internal.v1.opt"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "$image"
restrict_oom_score_adj = true
disable_hugetlb_controller = true
disable_apparmor = true
cni.conf_dir = "$work/cni"
END
    exec containerd --config "$work/containerd.toml" >"$work/containerd.log" 2>&1
}

# run_kubelet &
run_kubelet() {
    cat >"$work/kubelet.yaml" <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: { anonymous: { enabled: true }, webhook: { enabled: false } }
authorization: { mode: AlwaysAllow }
resolvConf: ""
# The kubelet changes nothing of the machine.
protectKernelDefaults: true
makeIPTablesUtilChains: false
oomScoreAdj: 0
cgroupsPerQOS: false
enforceNodeAllocatable: []
# The state of the machine does not stop it.
failCgroupV1: false
failSwapOn: false
evictionHard: { memory.available: 1Mi }
imageGCHighThresholdPercent: 100
END
    exec "$KUBERNETES/kubelet" --kubeconfig "$KUBECONFIG" --config "$work/kubelet.yaml" --node-ip $node_ip >"$work/kubelet.log" 2>&1
}
