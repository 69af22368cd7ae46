# An encrypted continuous backup. docs/containers.md has the steps that make the secret `matrixkv-backup`, without which
# the pod does not start. The labels differ from those of the nodes, so the services and the budget ignore this pod.
---
# This account has no rights in Kubernetes. For web identity on EKS, annotate it with eks.amazonaws.com/role-arn.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: matrixkv-backup
  labels: { app.kubernetes.io/name: matrixkv-backup }
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: matrixkv-backup
  labels: { app.kubernetes.io/name: matrixkv-backup }
spec:
  serviceName: matrixkv-backup
  replicas: 1
  # update.sh replaces the pod after the nodes, and checks that it makes points.
  updateStrategy: { type: OnDelete }
  selector:
    matchLabels: { app.kubernetes.io/name: matrixkv-backup }
  template:
    metadata:
      labels: { app.kubernetes.io/name: matrixkv-backup }
    spec:
      # The command stores a last point meanwhile.
      terminationGracePeriodSeconds: 15
      serviceAccountName: matrixkv-backup
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      containers:
        # The container needs no probes: the command exits when it cannot make points, and the kubelet restarts it.
        - name: matrixkv
          # The image of statefulset.yaml. Keep the newer one when you roll the nodes back.
          image: matrixkv
          imagePullPolicy: IfNotPresent
          command: [/usr/local/bin/matrixkv, ctl, backup, $(BACKUPS), --follow, --keep, "7", --encrypt-to, $(BACKUP_RECIPIENTS)]
          env:
            # A folder on the pod's volume, or s3://BUCKET/PATH.
            - { name: BACKUPS, value: /data/matrixkv/series }
            - name: BACKUP_RECIPIENTS
              valueFrom: { secretKeyRef: { name: matrixkv-backup, key: recipients } }
            - name: NAMESPACE
              valueFrom: { fieldRef: { fieldPath: metadata.namespace } }
            - { name: DOMAIN, value: "matrixkv-peers.$(NAMESPACE).svc" }
            - { name: MATRIXKV_NODES, value: "matrixkv-0.$(DOMAIN),matrixkv-1.$(DOMAIN),matrixkv-2.$(DOMAIN)" }
            # The backup does not get the cluster's secret, with which it could pose as a node.
            - { name: MATRIXKV_TOKEN, value: "file:/etc/matrixkv/token" }
            - { name: MATRIXKV_CA, value: /etc/matrixkv/ca.crt }
            # Nodes of 0.1.7, and those with a secret made of its CA, demand a client certificate.
            - { name: MATRIXKV_CERT, value: /etc/matrixkv/backup.crt }
            - { name: MATRIXKV_KEY, value: /etc/matrixkv/backup.key }
            # The command cannot decrypt its last point, so it keeps its position here.
            - { name: XDG_STATE_HOME, value: /data/matrixkv/state }
          # AWS's variables, for backups in S3.
          envFrom:
            - secretRef: { name: matrixkv-s3, optional: true }
          resources:
            requests: { cpu: 100m, memory: 256Mi }
            limits: { memory: 1Gi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: data, mountPath: /data/matrixkv }
            - { name: secret, mountPath: /etc/matrixkv, readOnly: true }
      volumes:
        - name: secret
          # The mode is 0440, and the group is fsGroup.
          secret: { secretName: matrixkv-backup, defaultMode: 288 }
  # Unlike a claim of its own manifest, this one outlasts `kubectl delete -f`.
  volumeClaimTemplates:
    - metadata: { name: data }
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          # Eight compressed full backups and their points. With S3, 1Gi is enough except for a restore.
          requests: { storage: 100Gi }
