global: { scrape_interval: 15s, evaluation_interval: 15s }
rule_files: [alerts.yml]
scrape_configs:
  - job_name: matrixkv
    static_configs:
      # List each node that you add. A node that is listed and does not answer raises an alert.
      - targets: [node0:9464, node1:9464, node2:9464]
