# The first three pods are the members of Prophet, and each further one is a store. docs/containers.md has the steps,
# also those that make the secret `matrixkv-secret`.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: matrixkv
  labels: { app.kubernetes.io/name: matrixkv }
spec:
  serviceName: matrixkv-peers
  replicas: 3
  # No pod is ready until all three peers have started.
  podManagementPolicy: Parallel
  # A rolling update of parallel pods deletes a sound pod while another is down, so update.sh replaces the pods instead.
  # The null lets `kubectl apply` change a StatefulSet that has the strategy RollingUpdate.
  updateStrategy: { type: OnDelete, rollingUpdate: null }
  selector:
    matchLabels: { app.kubernetes.io/name: matrixkv }
  template:
    metadata:
      labels: { app.kubernetes.io/name: matrixkv }
    spec:
      # The shutdown delay, and time to transfer leaderships and answer the requests in flight.
      terminationGracePeriodSeconds: 30
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: { app.kubernetes.io/name: matrixkv }
      # Two pods on one machine could take the majority of a shard along. Remove this for a trial on one machine.
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: { app.kubernetes.io/name: matrixkv }
      containers:
        - name: matrixkv
          # The image of `make docker`, in a registry that your cluster can pull from.
          image: matrixkv
          imagePullPolicy: IfNotPresent
          command: [/usr/local/bin/matrixkv, --secret, /etc/matrixkv/cluster.secret]
          env:
            - name: POD
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
            - name: NAMESPACE
              valueFrom: { fieldRef: { fieldPath: metadata.namespace } }
            # Empty unless the cluster copies the zone of a machine to its pods (PodTopologyLabelsAdmission).
            - name: ZONE
              valueFrom: { fieldRef: { fieldPath: "metadata.labels['topology.kubernetes.io/zone']" } }
            - { name: DOMAIN, value: "matrixkv-peers.$(NAMESPACE).svc" }
            - { name: MATRIXKV_HOST, value: "$(POD).$(DOMAIN)" }
            - { name: MATRIXKV_PEERS, value: "matrixkv-0.$(DOMAIN),matrixkv-1.$(DOMAIN),matrixkv-2.$(DOMAIN)" }
            # The top folder of a volume belongs to root, and may have lost+found.
            - { name: MATRIXKV_DATA, value: /data/matrixkv/node }
            - { name: MATRIXKV_PROPHET_NAME, value: "$(POD)" }
            - { name: MATRIXKV_LABELS, value: "zone=$(ZONE)" }
            - { name: MATRIXKV_PROPHET_REPLICATION_LOCATION_LABELS, value: zone }
            - { name: MATRIXKV_SHUTDOWN_DELAY, value: 10s }
            - { name: MATRIXKV_ETCD_ADDR, value: "[::]:2379" }
            - { name: MATRIXKV_SECURITY_HOST_NAMES, value: "matrixkv,matrixkv.$(NAMESPACE).svc" }
          ports:
            - { name: https, containerPort: 8080 }
            - { name: redis, containerPort: 6379 }
            - { name: etcd, containerPort: 2379 }
          # The probes are commands, since a node may demand a client certificate. They send no token.
          startupProbe:
            exec: { command: [/usr/local/bin/matrixkv, ctl, health] }
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 300
          livenessProbe:
            exec: { command: [/usr/local/bin/matrixkv, ctl, health] }
            periodSeconds: 10
            timeoutSeconds: 9
            failureThreshold: 6
          # The disruption budget counts ready pods, so a pod must not be ready while its shards still lack it.
          readinessProbe:
            exec: { command: [/usr/local/bin/matrixkv, ctl, health, --ready, --strict] }
            periodSeconds: 3
            timeoutSeconds: 3
            failureThreshold: 2
          # A node uses half of its memory limit for caches and queues.
          resources:
            requests: { cpu: "1", memory: 2Gi }
            limits: { memory: 2Gi }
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
          secret: { secretName: matrixkv-secret, defaultMode: 288 }
  volumeClaimTemplates:
    - metadata: { name: data }
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: { storage: 20Gi }
