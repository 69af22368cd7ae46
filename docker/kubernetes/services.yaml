# For clients: only the nodes that are ready.
apiVersion: v1
kind: Service
metadata:
  name: matrixkv
  labels: { app.kubernetes.io/name: matrixkv }
spec:
  selector: { app.kubernetes.io/name: matrixkv }
  ports:
    - { name: https, port: 8080, targetPort: https }
    - { name: redis, port: 6379, targetPort: redis }
    - { name: etcd, port: 2379, targetPort: etcd }
---
# Gives each pod its name. Nodes must find each other before any of them is ready.
apiVersion: v1
kind: Service
metadata:
  name: matrixkv-peers
  labels: { app.kubernetes.io/name: matrixkv }
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: { app.kubernetes.io/name: matrixkv }
  ports:
    - { name: raft, port: 8081 }
    - { name: requests, port: 8082 }
    - { name: prophet, port: 8083 }
    - { name: members, port: 8084 }
    - { name: prophet-raft, port: 8085 }
