# A shard has three replicas, so any two pods may share one.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: matrixkv
  labels: { app.kubernetes.io/name: matrixkv }
spec:
  maxUnavailable: 1
  selector:
    matchLabels: { app.kubernetes.io/name: matrixkv }
