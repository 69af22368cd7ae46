#!/usr/bin/env bash
# Replaces the pods of the StatefulSet that are older than its template, one at a time, so that every shard and Prophet
# keep their majority. The pod of the backup comes last, and the script succeeds only when that pod makes points.
# The script keeps no state, so run it again after an interruption. It needs bash 3.2 and kubectl.
#
# usage: update.sh [OPTIONS OF KUBECTL]      for example: update.sh -n NAMESPACE
#   WAIT=SECONDS     how long to wait for the next step before failing (default 1800)
#   MATRIXKV_TOKEN   the token of a viewer, or file:PATH, if the cluster's secret has no valid token
set -euo pipefail

fail() {
    echo "update.sh: $*" >&2
    exit 1
}
options=("$@")
# Before bash 4.4 an empty array counts as unset.
kube() { kubectl ${options[@]+"${options[@]}"} "$@"; }

timeout=${WAIT:-1800}
case $timeout in *[!0-9]*) fail "WAIT is \"$timeout\", and must be a number of seconds" ;; esac
token=${MATRIXKV_TOKEN:-}
case $token in file:*) token=$(cat "${token#file:}") ;; esac

# Reads the StatefulSet and its pods. The lists of pods descend by name.
#   ready, unready      the pods by their readiness; a terminating pod is in neither list, but in `terminating`
#   old_ready           the outdated pods that are ready
#   old_unready         the outdated pods whose node runs, and may have votes that a shard needs
#   old_down            the outdated pods whose node does not run, or has not passed its startup probe
observe() {
    local fields pods name pod_revision deleted is_started is_ready
    fields='{.metadata.namespace}|{.spec.updateStrategy.type}|{.spec.replicas}|{.metadata.generation}'
    fields+='|{.status.observedGeneration}|{.status.updateRevision}'
    fields=$(kube get statefulset matrixkv -o "jsonpath=$fields") || fail "cannot read the StatefulSet matrixkv"
    IFS='|' read -r namespace strategy replicas generation observed_generation revision <<<"$fields"
    [ "$strategy" = OnDelete ] || fail "the StatefulSet has the strategy $strategy; apply statefulset.yaml, which has OnDelete"

    fields='{.metadata.name}|{.metadata.labels.controller-revision-hash}|{.metadata.deletionTimestamp}'
    fields+='|{.status.containerStatuses[?(@.name=="matrixkv")].started}|{.status.conditions[?(@.type=="Ready")].status}'
    pods=$(kube get pods -l app.kubernetes.io/name=matrixkv,statefulset.kubernetes.io/pod-name \
        -o "jsonpath={range .items[*]}$fields{\"\\n\"}{end}") || fail "cannot list the pods"
    ready=() unready=() terminating=() old_ready=() old_unready=() old_down=()
    while IFS='|' read -r name pod_revision deleted is_started is_ready; do
        if [ -z "$name" ]; then
            continue
        elif [ -n "$deleted" ]; then
            terminating+=("$name")
        elif [ "$is_ready" = True ]; then
            ready+=("$name")
            [ "$pod_revision" = "$revision" ] || old_ready+=("$name")
        else
            unready+=("$name")
            [ "$pod_revision" != "$revision" ] || continue
            if [ "$is_started" = true ]; then old_unready+=("$name"); else old_down+=("$name"); fi
        fi
    done <<<"$(sort -r <<<"$pods")"
}

# ctl POD ARGUMENT...
ctl() {
    if [ -z "$token" ]; then
        kube exec "$1" -c matrixkv -- matrixkv ctl "${@:2}"
    else
        # Arguments of `kubectl exec` would show in the audit log of the API server.
        kube exec -i "$1" -c matrixkv -- matrixkv ctl --token file:/dev/stdin "${@:2}" <<<"$token"
    fi
}

# can_stop POD ASKED_POD: has the exit status of `ctl status --can-stop`, and leaves its answer in `obstacle`.
can_stop() { obstacle=$(ctl "$2" status --can-stop "$1" 2>&1); }

# The disruption budget already counts a pod that is not ready, and would refuse to evict one of two such pods.
delete() {
    kube delete pod "$1" --wait=false --ignore-not-found >/dev/null || fail "cannot delete $1"
    echo "replacing $1, which is not ready"
}

# The API server refuses an eviction that the disruption budget does not allow, for example during a drain.
evict() {
    local eviction="{\"apiVersion\": \"policy/v1\", \"kind\": \"Eviction\", \"metadata\": {\"name\": \"$1\"}}"
    if ! obstacle=$(kube create --raw "/api/v1/namespaces/$namespace/pods/$1/eviction" -f - 2>&1 <<<"$eviction"); then
        obstacle="$1 cannot be evicted: $obstacle"
        return 1
    fi
    echo "replacing $1"
}

# The last point that `ctl status` has shown since the backup's pod is up to date, and the number of different ones.
newest_point="" points_seen=0

# Replaces the pod of the backup if it is outdated, and exits when it makes points. Otherwise it returns as `advance` does.
advance_backup() {
    local fields set_generation set_observed set_revision pod_revision deleted waiting status point
    fields='{.metadata.generation}|{.status.observedGeneration}|{.status.updateRevision}'
    fields=$(kube get statefulset matrixkv-backup --ignore-not-found -o "jsonpath=$fields") ||
        fail "cannot read the StatefulSet matrixkv-backup"
    if [ -z "$fields" ]; then
        echo "all $replicas pods are up to date and ready; no backup is checked, since there is no StatefulSet matrixkv-backup"
        exit 0
    fi
    IFS='|' read -r set_generation set_observed set_revision <<<"$fields"
    fields='{.metadata.labels.controller-revision-hash}|{.metadata.deletionTimestamp}|{.status.containerStatuses[0].state.waiting.message}'
    fields=$(kube get pod matrixkv-backup-0 --ignore-not-found -o "jsonpath=$fields") || fail "cannot read the pod matrixkv-backup-0"
    IFS='|' read -r pod_revision deleted waiting <<<"$fields"

    if [ "$set_generation" != "$set_observed" ]; then
        obstacle="the controller has not seen the latest change of the StatefulSet matrixkv-backup"
    elif [ -z "$pod_revision" ] || [ -n "$deleted" ]; then
        obstacle="the backup makes no points: matrixkv-backup-0 is missing or terminating"
    elif [ "$pod_revision" != "$set_revision" ]; then
        kube delete pod matrixkv-backup-0 --wait=false --ignore-not-found >/dev/null || fail "cannot delete matrixkv-backup-0"
        echo "replacing matrixkv-backup-0"
        newest_point="" points_seen=0
        return
    else
        # `ctl status` also fails for problems that do not concern the backup.
        status=$(ctl "${ready[0]}" -o json status 2>&1) || true
        point=$(sed -n 's/.*"last-point":\([0-9][0-9]*\).*/\1/p' <<<"$status")
        if [ -n "$point" ] && [ "$point" != "$newest_point" ]; then newest_point=$point points_seen=$((points_seen + 1)); fi
        # One new point proves nothing, since it may be the last one of an earlier pod.
        if [ $points_seen -ge 3 ]; then
            echo "all $replicas pods are up to date and ready, and the backup makes points"
            exit 0
        elif [[ $status == *'"code":"closed"'* ]]; then
            echo "all $replicas pods are up to date and ready; the cluster is closed, so the backup begins only after the restore"
            exit 0
        fi
        obstacle="the backup in matrixkv-backup-0 has shown no new points${waiting:+: $waiting}"
        [[ $status == *'"healthy"'* ]] || obstacle="the points of the backup cannot be checked: $status"
    fi
    return 1
}

# Replaces one pod, or exits if none is left. Otherwise it returns 1, and `obstacle` has the reason.
advance() {
    local pod status
    if [ "$generation" != "$observed_generation" ]; then
        obstacle="the controller has not seen the latest change of the StatefulSet"
    elif [ ${#old_down[@]} -gt 0 ]; then
        delete "${old_down[0]}"
        return
    elif [ ${#terminating[@]} -gt 0 ]; then
        obstacle="terminating: ${terminating[*]}"
    elif [ ${#old_unready[@]} -gt 0 ] && [ ${#ready[@]} -gt 0 ]; then
        for pod in "${old_unready[@]}"; do
            status=0
            can_stop "$pod" "${ready[0]}" || status=$?
            # Status 4: the node has never joined the cluster.
            if [ $status -eq 0 ] || [ $status -eq 4 ]; then
                delete "$pod"
                return
            fi
        done
    elif [ ${#unready[@]} -gt 0 ]; then
        obstacle="not ready: ${unready[*]}"
    elif [ ${#ready[@]} -ne "$replicas" ]; then
        obstacle="there are ${#ready[@]} pods instead of $replicas"
    elif [ ${#old_ready[@]} -eq 0 ]; then
        advance_backup
        return
    elif can_stop "${old_ready[0]}" "${old_ready[0]}" && evict "${old_ready[0]}"; then
        return
    fi
    return 1
}

reported="" since=$SECONDS
while true; do
    observe
    if advance; then
        reported="" since=$SECONDS
    elif [ $((SECONDS - since)) -ge "$timeout" ]; then
        fail "the update is not complete, and has waited $timeout s: $obstacle
See \`kubectl describe pod\`, \`kubectl logs\` and \`matrixkv ctl status\`. Then run this command again."
    elif [ "$obstacle" != "$reported" ]; then
        echo "waiting: $obstacle"
        reported=$obstacle
    fi
    sleep 2
done
