# A cluster for real use: three members with volumes of their own, and any number of further stores.
#   docker compose -f docker/compose.yml up -d
#   docker compose -f docker/compose.yml up -d --scale store=2
# The ports are published on this machine only, since the nodes have no certificates. docs/containers.md has the rest.
x-node: &node
  image: matrixkv
  pull_policy: never
  restart: unless-stopped
  stop_grace_period: 20s
  user: "10001:10001"
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  read_only: true
  healthcheck:
    test: ["CMD", "/usr/local/bin/matrixkv", "ctl", "health", "--ready", "--strict"]
    interval: 5s
    timeout: 5s
    start_period: 5m

x-cluster: &cluster
  MATRIXKV_PEERS: node0,node1,node2
  MATRIXKV_SHUTDOWN_DELAY: 2s
  MATRIXKV_ETCD_ADDR: "[::]:2379"
  # Without a limit each node takes up to half of the machine's memory.
  MATRIXKV_LIMITS_MEMORY_MAX: 1GB

# A client of Sentinel on this machine gets the published Redis port of a node, and one in a container gets its name.
services:
  node0:
    <<: *node
    environment: { <<: *cluster, MATRIXKV_HOST: node0, MATRIXKV_REDIS_ADVERTISE_ADDR: "127.0.0.1:6379" }
    ports: ["127.0.0.1:8080:8080", "127.0.0.1:6379:6379", "127.0.0.1:2379:2379"]
    volumes: ["node0:/data/matrixkv"]
  node1:
    <<: *node
    environment: { <<: *cluster, MATRIXKV_HOST: node1, MATRIXKV_REDIS_ADVERTISE_ADDR: "127.0.0.1:6380" }
    ports: ["127.0.0.1:8081:8080", "127.0.0.1:6380:6379", "127.0.0.1:2380:2379"]
    volumes: ["node1:/data/matrixkv"]
  node2:
    <<: *node
    environment: { <<: *cluster, MATRIXKV_HOST: node2, MATRIXKV_REDIS_ADVERTISE_ADDR: "127.0.0.1:6381" }
    ports: ["127.0.0.1:8082:8080", "127.0.0.1:6381:6379", "127.0.0.1:2381:2379"]
    volumes: ["node2:/data/matrixkv"]
  # Each container is known by its id, and takes a numbered folder of the volume that all of them share.
  store:
    <<: *node
    environment: { <<: *cluster, MATRIXKV_DATA: "/data/matrixkv/store-{n}" }
    volumes: ["stores:/data/matrixkv"]
    deploy: { replicas: 0 }

volumes:
  node0:
  node1:
  node2:
  stores:
