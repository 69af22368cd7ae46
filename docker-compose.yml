# Four nodes: node0 to node2 are Prophet members and stores, node3 is a store only. `make docker` makes the image.
# This cluster is for show: its shards split at 1,024 bytes, and nodes count as lost within seconds, so that both can be
# watched. docker/compose.yml is for real use.
# Each node's HTTP address is its own name. It is published at port 8080 to 8083 of this machine, and on 127.0.0.1 only,
# since the nodes have no credentials. See docs/security.md.
x-node: &node
  image: matrixkv
  # Built here, never looked for elsewhere.
  pull_policy: never
  # Leaderships are handed over and requests in flight answered meanwhile.
  stop_grace_period: 15s
  # A node that cannot go on ends with a status other than 0, and says why in its log.
  restart: on-failure
  # Each is passed on if it is set, for example in the file .env.
  environment: [MATRIXKV_HOLD_UPGRADE, MATRIXKV_AWAIT_RESTORE, MATRIXKV_SECURITY_TRUSTED_NETWORKS, MATRIXKV_SECURITY_HOST_NAMES]
  healthcheck:
    test: ["CMD", "/usr/local/bin/matrixkv", "ctl", "health", "--ready", "--strict"]
    interval: 5s
    timeout: 5s
    retries: 3
    start_period: 5m

services:
  node0:
    <<: *node
    hostname: node0
    command: ["--addr=node0:8080", "--cfg=/etc/cube.toml", "--shard-capacity=1024"]
    ports: ["127.0.0.1:8080:8080"]
    volumes: ["./cfg/node0.toml:/etc/cube.toml:ro", "node0:/data/matrixkv"]
  node1:
    <<: *node
    hostname: node1
    command: ["--addr=node1:8080", "--cfg=/etc/cube.toml", "--shard-capacity=1024"]
    ports: ["127.0.0.1:8081:8080"]
    volumes: ["./cfg/node1.toml:/etc/cube.toml:ro", "node1:/data/matrixkv"]
  node2:
    <<: *node
    hostname: node2
    command: ["--addr=node2:8080", "--cfg=/etc/cube.toml", "--shard-capacity=1024"]
    ports: ["127.0.0.1:8082:8080"]
    volumes: ["./cfg/node2.toml:/etc/cube.toml:ro", "node2:/data/matrixkv"]
  node3:
    <<: *node
    hostname: node3
    command: ["--addr=node3:8080", "--cfg=/etc/cube.toml", "--shard-capacity=1024"]
    ports: ["127.0.0.1:8083:8080"]
    volumes: ["./cfg/node3.toml:/etc/cube.toml:ro", "node3:/data/matrixkv"]

volumes:
  node0:
  node1:
  node2:
  node3:
