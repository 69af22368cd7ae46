# A cluster with TLS, users and an encrypted continuous backup. `./setup.sh` starts it, and docs/containers.md has its chores.
x-container: &container
  image: ${IMAGE:-matrixkv}
  pull_policy: never
  user: "10001:10001"
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  read_only: true
  healthcheck: { disable: true }

x-node: &node
  <<: *container
  restart: unless-stopped
  stop_grace_period: 20s
  # An older build would ignore a variable and serve without TLS, but refuses this flag.
  command: [--secret, /run/secrets/cluster]
  secrets: [cluster]
  healthcheck:
    test: ["CMD", "/usr/local/bin/matrixkv", "ctl", "health", "--ready", "--strict"]

x-cluster: &cluster
  MATRIXKV_PEERS: ${PEERS:-node0,node1,node2}
  MATRIXKV_SHUTDOWN_DELAY: 2s
  MATRIXKV_ETCD_ADDR: "[::]:2379"
  MATRIXKV_MONITOR_ADDR: "[::]:9464"
  # Without a limit each node takes up to half of the machine's memory.
  MATRIXKV_LIMITS_MEMORY_MAX: 1GB
  # Each is passed on if it is set, for example in the file .env.
  MATRIXKV_HOLD_UPGRADE:
  MATRIXKV_AWAIT_RESTORE:
  MATRIXKV_SECURITY_TRUSTED_NETWORKS:
  MATRIXKV_SECURITY_HOST_NAMES:

x-client: &client
  MATRIXKV_NODES: node0,node1,node2,node3
  MATRIXKV_TOKEN: file:/secrets/token
  # A restore sorts the points of a backup there, since the container is read-only.
  TMPDIR: /data/matrixkv
  # For a BACKUPS of the form s3://BUCKET/PATH. Each is passed on if it is set.
  AWS_ACCESS_KEY_ID:
  AWS_SECRET_ACCESS_KEY:
  AWS_SESSION_TOKEN:
  AWS_ROLE_ARN:
  AWS_REGION:
  AWS_DEFAULT_REGION:
  AWS_ENDPOINT_URL_S3:
  AWS_ENDPOINT_URL_STS:
  AWS_ENDPOINT_URL:
  AWS_ENDPOINT:
  # Paths in the container, such as /secrets/s3.crt for a file in secrets/admin and secrets/backup.
  AWS_CA_BUNDLE:
  AWS_WEB_IDENTITY_TOKEN_FILE:

services:
  node0:
    <<: *node
    environment: { <<: *cluster, MATRIXKV_HOST: node0 }
    ports: ["127.0.0.1:8080:8080", "127.0.0.1:6379:6379", "127.0.0.1:2379:2379"]
    volumes: ["node0:/data/matrixkv"]
  node1:
    <<: *node
    environment: { <<: *cluster, MATRIXKV_HOST: node1 }
    ports: ["127.0.0.1:8081:8080", "127.0.0.1:6380:6379", "127.0.0.1:2380:2379"]
    volumes: ["node1:/data/matrixkv"]
  node2:
    <<: *node
    environment: { <<: *cluster, MATRIXKV_HOST: node2 }
    ports: ["127.0.0.1:8082:8080", "127.0.0.1:6381:6379", "127.0.0.1:2381:2379"]
    volumes: ["node2:/data/matrixkv"]
  # A further node needs a service like this one, a profile and a volume.
  node3:
    <<: *node
    profiles: [node3]
    environment: { <<: *cluster, MATRIXKV_HOST: node3 }
    ports: ["127.0.0.1:8083:8080", "127.0.0.1:6382:6379", "127.0.0.1:2382:2379"]
    volumes: ["node3:/data/matrixkv"]

  backup:
    <<: *container
    # The command exits when it cannot make points, and a new start reads its credentials again.
    restart: always
    stop_grace_period: 15s
    # So `down` and `stop` wait for its last point before they stop the members. A node with a profile cannot be listed.
    depends_on: [node0, node1, node2]
    command:
      - ctl
      - backup
      - ${BACKUPS:-/data/matrixkv/nightly}
      - --follow
      - --keep=${KEEP:-7}
      - --encrypt-to=${BACKUP_RECIPIENTS:?write BACKUP_RECIPIENTS=age1... into .env, with the public keys of age that encrypt the backups}
    environment:
      <<: *client
      # The backup does not get the cluster's secret, with which it could pose as a node.
      MATRIXKV_CA: /secrets/ca.crt
      MATRIXKV_CERT: /secrets/tls.crt
      MATRIXKV_KEY: /secrets/tls.key
      # The command cannot decrypt its last point, so it keeps its position here.
      XDG_STATE_HOME: /data/matrixkv/state
    volumes: ["backups:/data/matrixkv", "./secrets/backup:/secrets:ro"]

  # The administrator: `docker compose run --rm ctl status`.
  ctl:
    <<: *container
    profiles: [ctl]
    entrypoint: [/usr/local/bin/matrixkv, ctl]
    environment: { <<: *client, MATRIXKV_SECRET: /run/secrets/cluster }
    secrets: [cluster]
    volumes: ["backups:/data/matrixkv", "./secrets/admin:/secrets:ro"]

  prometheus:
    image: prom/prometheus
    profiles: [monitoring]
    restart: unless-stopped
    ports: ["127.0.0.1:9090:9090"]
    volumes:
      - "./prometheus.yml:/etc/prometheus/prometheus.yml:ro"
      - "../monitoring/alerts.yml:/etc/prometheus/alerts.yml:ro"
  grafana:
    image: grafana/grafana
    profiles: [monitoring]
    restart: unless-stopped
    environment: { GF_AUTH_ANONYMOUS_ENABLED: "true" }
    ports: ["127.0.0.1:3000:3000"]
    volumes:
      - "../monitoring/grafana.yml:/etc/grafana/provisioning/datasources/matrixkv.yml:ro"
      - "../monitoring/dashboards.yml:/etc/grafana/provisioning/dashboards/matrixkv.yml:ro"
      - "../monitoring/dashboard.json:/var/lib/grafana/dashboards/matrixkv.json:ro"

secrets:
  cluster: { file: ./secrets/cluster.secret }

volumes: { node0: {}, node1: {}, node2: {}, node3: {}, backups: {} }
