# A cluster for real use: three members, and further stores that are enabled by their profiles. In this directory, run:
#   [ -e .env ] || echo COMPOSE_PROJECT_NAME=matrixkv-$RANDOM >.env
#   docker compose up -d
#   echo COMPOSE_PROFILES=node3,node4 >>.env && docker compose up -d
# Without the first line all checkouts are the project `docker`, and share their containers and volumes. A top-level `name`
# cannot demand it, since docker-compose 1 refuses that key.
# The ports are published on this machine only, since the nodes have no credentials. docs/containers.md has the rest.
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
  # Each is passed on if it is set, for example in the file .env.
  MATRIXKV_HOLD_UPGRADE:
  MATRIXKV_AWAIT_RESTORE:
  MATRIXKV_SECURITY_TRUSTED_NETWORKS:
  MATRIXKV_SECURITY_HOST_NAMES:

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
  # Each further store has a service like these, a profile and a volume.
  node3:
    <<: *node
    profiles: [node3]
    environment: { <<: *cluster, MATRIXKV_HOST: node3 }
    volumes: ["node3:/data/matrixkv"]
  node4:
    <<: *node
    profiles: [node4]
    environment: { <<: *cluster, MATRIXKV_HOST: node4 }
    volumes: ["node4:/data/matrixkv"]

volumes:
  node0:
  node1:
  node2:
  node3:
  node4:
