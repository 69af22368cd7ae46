# promtool test rules alerts_test.yml
rule_files: [alerts.yml]
evaluation_interval: 15s
tests:
  - interval: 15s
    input_series:
      - series: 'up{job="matrixkv", instance="node2:8080"}'
        values: "1 1 0x20"
      - series: 'matrixkv_cluster_shards{state="unavailable", instance="node0:8080"}'
        values: "0 0 3x20"
      - series: 'matrixkv_cluster_shards{state="leaderless", instance="node0:8080"}'
        values: "0x22"
      - series: 'matrixkv_cluster_problems{severity="risk", instance="node0:8080"}'
        values: "0 0 2x40"
      - series: 'matrixkv_prophet_silence_seconds{instance="node3:8080"}'
        values: "0 0 15+15x20"
      - series: 'matrixkv_disk_available_bytes{instance="node1:8080"}'
        values: "5x60"
      - series: 'matrixkv_disk_capacity_bytes{instance="node1:8080"}'
        values: "100x60"
      - series: 'matrixkv_certificate_expiry_timestamp_seconds{instance="node0:8080"}'
        values: "1209660x20"
      - series: 'matrixkv_certificate_expiry_timestamp_seconds{instance="node1:8080"}'
        values: "0x20"
    alert_rule_test:
      - { eval_time: 15s, alertname: MatrixKVCertificateExpires, exp_alerts: [] }
      - eval_time: 2m
        alertname: MatrixKVCertificateExpires
        exp_alerts:
          - exp_labels: { severity: warning, instance: "node0:8080" }
            exp_annotations:
              summary: "A certificate of node0:8080 expires within two weeks, or has expired"
              remedy: "Replace its files; the node reads them without a restart."
      # All is well but the disk, and that for too short a time.
      - { eval_time: 15s, alertname: MatrixKVShardsUnavailable, exp_alerts: [] }
      - { eval_time: 15s, alertname: MatrixKVDiskAlmostFull, exp_alerts: [] }
      - eval_time: 2m
        alertname: MatrixKVNodeDown
        exp_alerts:
          - exp_labels: { severity: warning, job: matrixkv, instance: "node2:8080" }
            exp_annotations:
              summary: "node2:8080 does not answer"
              remedy: "Start the node again, or look into its log."
      - eval_time: 2m
        alertname: MatrixKVShardsUnavailable
        exp_alerts:
          - exp_labels: { severity: critical }
            exp_annotations:
              summary: "3 shards can be neither read nor written"
              remedy: "`matrixkv ctl status` names the nodes that are missing."
      - eval_time: 2m
        alertname: MatrixKVProphetSilent
        exp_alerts:
          - exp_labels: { severity: critical, instance: "node3:8080" }
            exp_annotations:
              summary: "node3:8080 has not heard of Prophet for 1m 45s"
              remedy: "Prophet needs most of its members: `matrixkv ctl status` names the silent ones."
      - eval_time: 6m
        alertname: MatrixKVNotHealthy
        exp_alerts:
          - exp_labels: { severity: warning }
            exp_annotations:
              summary: "The cluster has not been healthy for 5 minutes"
              remedy: "`matrixkv ctl status` says what is wrong and what to do."
      - eval_time: 6m
        alertname: MatrixKVDiskAlmostFull
        exp_alerts:
          - exp_labels: { severity: warning, instance: "node1:8080" }
            exp_annotations:
              summary: "node1:8080 has 5% of its disk left"
              remedy: "Give the disk more space, delete keys, or add a node."
  # The points end after ten minutes.
  - interval: 1m
    input_series:
      - series: 'matrixkv_last_point_timestamp_seconds{instance="node0:8080"}'
        values: "0+60x10 600x1700"
    alert_rule_test:
      - { eval_time: 11m, alertname: MatrixKVBackupPointOld, exp_alerts: [] }
      - { eval_time: 28h, alertname: MatrixKVBackupPointOld, exp_alerts: [] }
      - eval_time: 15m
        alertname: MatrixKVBackupPointOld
        exp_alerts:
          - exp_labels: { severity: warning }
            exp_annotations:
              summary: "The newest point of the continuous backup is more than a minute old"
              remedy: "Look into the output of `matrixkv ctl backup --follow`."
  # Only some nodes know of a backup.
  - interval: 1m
    input_series:
      - series: 'matrixkv_last_backup_timestamp_seconds{instance="node0:8080"}'
        values: "0x1700"
      - series: 'matrixkv_last_backup_timestamp_seconds{instance="node1:8080"}'
        values: "0 0 120x1700"
    alert_rule_test:
      - { eval_time: 26h, alertname: MatrixKVBackupOld, exp_alerts: [] }
      - { eval_time: 27h, alertname: MatrixKVNoBackup, exp_alerts: [] }
      - eval_time: 27h
        alertname: MatrixKVBackupOld
        exp_alerts:
          - exp_labels: { severity: warning }
            exp_annotations:
              summary: "The last backup is more than 26 hours old"
              remedy: "Look into the output of the job that runs `matrixkv ctl backup`."
  - interval: 1m
    input_series:
      - series: 'matrixkv_last_backup_timestamp_seconds{instance="node0:8080"}'
        values: "0x1700"
    alert_rule_test:
      - { eval_time: 27h, alertname: MatrixKVBackupOld, exp_alerts: [] }
      - eval_time: 27h
        alertname: MatrixKVNoBackup
        exp_alerts:
          - exp_labels: { severity: warning }
            exp_annotations:
              summary: "The cluster has run for 26 hours without a backup"
              remedy: "Run `matrixkv ctl backup --keep N` every night."
