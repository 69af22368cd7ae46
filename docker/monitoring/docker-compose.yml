# Prometheus and Grafana beside the cluster of ../../docker-compose.yml:
#   docker-compose -f docker-compose.yml -f docker/monitoring/docker-compose.yml up
# Paths are relative to the first file. Grafana is at http://localhost:3000, and shows the dashboard without a login.
services:
  prometheus:
    image: prom/prometheus
    command: ["--config.file=/etc/prometheus/prometheus.yml"]
    ports: ["127.0.0.1:9090:9090"]
    volumes: ["./docker/monitoring:/etc/prometheus:ro"]
  grafana:
    image: grafana/grafana
    environment: ["GF_AUTH_ANONYMOUS_ENABLED=true"]
    ports: ["127.0.0.1:3000:3000"]
    volumes:
      - "./docker/monitoring/grafana.yml:/etc/grafana/provisioning/datasources/matrixkv.yml:ro"
      - "./docker/monitoring/dashboards.yml:/etc/grafana/provisioning/dashboards/matrixkv.yml:ro"
      - "./docker/monitoring/dashboard.json:/var/lib/grafana/dashboards/matrixkv.json:ro"
