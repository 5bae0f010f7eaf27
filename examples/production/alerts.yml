groups:
  - name: cluster
    rules:
      - alert: NodeDown
        expr: up{job="node"} == 0
        for: 10m  # longer than an update with a reboot takes
        annotations:
          summary: "{{ $labels.instance }} does not answer, or is drained"

      - alert: NodeNotReady
        expr: nodeagent_state{state="ready"} == 0
        for: 10m
        annotations:
          summary: "{{ $labels.instance }} is not ready: run nodeagent diagnose there"

      - alert: RestartPostponed
        expr: nodeagent_postponed
        for: 1h
        annotations:
          summary: "{{ $labels.instance }} waits to restart or update: run nodeagent diagnose there"

      - alert: AgentSilent
        expr: >-
          up{job="node"} == 1 unless on (instance)
          time() - node_textfile_mtime_seconds{file=~".*nodeagent.prom"} < 120
        annotations:
          summary: "nodeagent on {{ $labels.instance }} has stopped, or writes no metrics"

      - alert: NodeCertificateExpires  # it is normally renewed 45 days before it expires
        expr: nodeagent_certificate_expiry_timestamp_seconds - time() < 7 * 86400
        annotations:
          summary: "The {{ $labels.certificate }} certificate of {{ $labels.instance }} is not renewed"

      - alert: VolumeNotBackedUp
        expr: >-
          nodeagent_volume_backup_overdue == 1 or nodeagent_volume_backup_inconsistent == 1
          or nodeagent_volume_backups_failing
        for: 90m  # the next backup may succeed
        annotations:
          summary: "A volume of {{ $labels.instance }} has no good backup: run nodeagent backup"

      - alert: NoBackupSent
        expr: absent(time() - nodeagent_backup_sent_timestamp_seconds < 2 * 3600)
        for: 1h
        annotations:
          summary: "No backup was copied off-site for hours: run nodeagent status --cluster"

      - alert: DiskFull  # nodeagent already removes unused images below 20 % free
        expr: >-
          node_filesystem_avail_bytes{fstype=~"ext4|xfs|btrfs"}
          / node_filesystem_size_bytes < 0.1
        for: 10m
        annotations:
          summary: "{{ $labels.mountpoint }} on {{ $labels.instance }} has less than 10 % free"
