# Restores the continuous backup once, with the identity from `kubectl attach`; docs/containers.md has the steps. The
# backup's own container cannot do that, since it keeps exiting while a new cluster refuses it. This file has a folder of
# its own, so that `kubectl apply -f docker/kubernetes` skips it.
apiVersion: v1
kind: Pod
metadata:
  name: matrixkv-restore
spec:
  restartPolicy: Never
  serviceAccountName: matrixkv-backup
  automountServiceAccountToken: false
  securityContext:
    runAsNonRoot: true
    runAsUser: 10001
    runAsGroup: 10001
    fsGroup: 10001
    fsGroupChangePolicy: OnRootMismatch
    seccompProfile: { type: RuntimeDefault }
  # Only one machine can mount the backup's volume.
  affinity:
    podAffinity:
      requiredDuringSchedulingIgnoredDuringExecution:
        - topologyKey: kubernetes.io/hostname
          labelSelector:
            matchLabels: { app.kubernetes.io/name: matrixkv-backup }
  containers:
    - name: matrixkv
      image: matrixkv
      imagePullPolicy: IfNotPresent
      # The place is BACKUPS of backup.yaml. Add any other options of `ctl restore`, such as --prefix.
      command: [/usr/local/bin/matrixkv, ctl, restore, /data/matrixkv/series, --at, latest, --identity, /dev/stdin]
      stdin: true
      stdinOnce: true
      env:
        - name: NAMESPACE
          valueFrom: { fieldRef: { fieldPath: metadata.namespace } }
        - { name: DOMAIN, value: "matrixkv-peers.$(NAMESPACE).svc" }
        - { name: MATRIXKV_NODES, value: "matrixkv-0.$(DOMAIN),matrixkv-1.$(DOMAIN),matrixkv-2.$(DOMAIN)" }
        - { name: MATRIXKV_SECRET, value: /etc/matrixkv/cluster.secret }
        # An administrator's token, if the cluster's secret has no valid one.
        - name: MATRIXKV_TOKEN
          valueFrom: { secretKeyRef: { name: matrixkv-admin, key: token, optional: true } }
        # The restore sorts the points there, since the container is read-only.
        - { name: TMPDIR, value: /data/matrixkv }
      envFrom:
        - secretRef: { name: matrixkv-s3, optional: true }
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities: { drop: [ALL] }
      volumeMounts:
        - { name: data, mountPath: /data/matrixkv }
        - { name: secret, mountPath: /etc/matrixkv, readOnly: true }
  volumes:
    - name: data
      persistentVolumeClaim: { claimName: data-matrixkv-backup-0 }
    - name: secret
      # The mode is 0440, and the group is fsGroup.
      secret: { secretName: matrixkv-secret, defaultMode: 288 }
