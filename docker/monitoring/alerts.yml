# Alerts for Prometheus. `matrixkv ctl status` says more about each of them. `just monitoring` tests them.
groups:
  - name: matrixkv
    rules:
      - alert: MatrixKVNodeDown
        expr: up{job="matrixkv"} == 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} does not answer"
          remedy: "Start the node again, or look into its log."
      - alert: MatrixKVShardsUnavailable
        expr: max(matrixkv_cluster_shards{state="unavailable"}) + max(matrixkv_cluster_shards{state="leaderless"}) > 0
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "{{ $value }} shards can be neither read nor written"
          remedy: "`matrixkv ctl status` names the nodes that are missing."
      - alert: MatrixKVShardsUnderReplicated
        expr: max(matrixkv_cluster_shards{state="under-replicated"}) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} shards have too few replicas, and nothing has mended that for 10 minutes"
          remedy: "Start the missing nodes, or add new ones."
      - alert: MatrixKVNotHealthy
        expr: sum(max by (severity) (matrixkv_cluster_problems{severity=~"outage|risk"})) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The cluster has not been healthy for 5 minutes"
          remedy: "`matrixkv ctl status` says what is wrong and what to do."
      - alert: MatrixKVProphetSilent
        expr: matrixkv_prophet_silence_seconds > 60
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has not heard of Prophet for {{ $value | humanizeDuration }}"
          remedy: "Prophet needs most of its members: `matrixkv ctl status` names the silent ones."
      - alert: MatrixKVDiskAlmostFull
        expr: matrixkv_disk_available_bytes / matrixkv_disk_capacity_bytes < 0.1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has {{ $value | humanizePercentage }} of its disk left"
          remedy: "Give the disk more space, delete keys, or add a node."
      - alert: MatrixKVDataDamaged
        expr: matrixkv_damaged_values > 0 or matrixkv_damaged_files > 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has damaged data that it cannot repair"
          remedy: "`matrixkv ctl status` names the keys or the file, and what to do."
      - alert: MatrixKVNodeSlow
        expr: matrixkv_slow > 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is much slower than its peers; the cause is its {{ $labels.cause }}"
          remedy: "Leaders have left it. `matrixkv ctl status` shows its delay; look for other load on its machine or link."
      - alert: MatrixKVDiskFailing
        expr: increase(matrixkv_values_repaired_total[1d]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has repaired damaged values within a day"
          remedy: "Run `matrixkv ctl verify`. If damage keeps coming, drain the node and replace its disk."
      - alert: MatrixKVCertificateExpires
        expr: (matrixkv_certificate_expiry_timestamp_seconds > 0) - time() < 14 * 86400
        labels: { severity: warning }
        annotations:
          summary: "A certificate of {{ $labels.instance }} expires within two weeks, or has expired"
          remedy: "Replace its files; the node reads them without a restart."
      - alert: MatrixKVBackupOld
        expr: time() - (max(matrixkv_last_backup_timestamp_seconds) > 0) > 26 * 3600
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The last backup is more than 26 hours old"
          remedy: "Look into the output of the job that runs `matrixkv ctl backup`."
      # It ends after a day, since the backup may have been stopped for good. MatrixKVBackupOld takes over.
      - alert: MatrixKVBackupPointOld
        expr: time() - (max(matrixkv_last_point_timestamp_seconds) > 0) > 60 < 27 * 3600
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "The newest point of the continuous backup is more than a minute old"
          remedy: "Look into the output of `matrixkv ctl backup --follow`."
      - alert: MatrixKVNoBackup
        expr: max(matrixkv_last_backup_timestamp_seconds) == 0
        for: 26h
        labels: { severity: warning }
        annotations:
          summary: "The cluster has run for 26 hours without a backup"
          remedy: "Run `matrixkv ctl backup --keep N` every night."
      - alert: MatrixKVMemoryOverLimit
        expr: process_resident_memory_bytes > 1.25 * matrixkv_memory_limit_bytes and matrixkv_memory_limit_bytes > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanize1024 }}B of memory, over `limits.memory-max`"
          remedy: "Please report it with the metrics of that time."
      - alert: MatrixKVRequestsRefused
        expr: >
          sum(rate(matrixkv_request_duration_seconds_count{outcome=~"refused|unknown|abandoned"}[5m]))
          / sum(rate(matrixkv_request_duration_seconds_count[5m])) > 0.01
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value | humanizePercentage }} of all requests fail"
          remedy: "`matrixkv ctl status` has the cause."
