# Alerts for brickraft. In prometheus.yml:
#
#   rule_files: [alerts.yml]
#   scrape_configs:
#     - job_name: brickraft
#       static_configs:
#         - targets: [HOST1:2379, HOST2:2379, HOST3:2379]
#
# docs/metrics.md describes each metric.

groups:
  - name: brickraft-volumes
    rules:
      - alert: BrickAway
        expr: brickraft_brick_in_sync == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.brick }} of volume {{ $labels.volume }} is out of sync"
          description: "The brick is offline or being healed. See brickraft volume status {{ $labels.volume }}"

      - alert: BrickDown
        expr: brickraft_brick_up == 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.brick }} of volume {{ $labels.volume }} is down, although its server is up"
          description: "For the reason, see brickraft volume status {{ $labels.volume }}"

      - alert: LastCopy
        expr: |
          brickraft_group_in_sync_bricks == 1
            and on (volume, group) max by (volume, group) (brickraft_group_bricks) > 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Replica group {{ $labels.group }} of volume {{ $labels.volume }} has only one in-sync brick"
          description: "If its disk fails, data will be lost. See brickraft volume status {{ $labels.volume }}"

      - alert: VolumeStands
        expr: |
          max by (volume, group) (brickraft_group_bricks)
            unless on (volume, group) brickraft_group_in_sync_bricks
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Replica group {{ $labels.group }} of volume {{ $labels.volume }} has no primary; client I/O is blocked"
          description: "All in-sync bricks are offline. See brickraft volume status {{ $labels.volume }}"

      - alert: HealDoesNotEnd
        expr: brickraft_heal_entries > 0
        for: 2h
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.brick }} of volume {{ $labels.volume }} has had entries to heal for two hours"
          description: "brickraft volume heal {{ $labels.volume }} info lists the remaining entries and errors"

      - alert: BrickNearlyFull
        expr: |
          brickraft_brick_free_bytes / brickraft_brick_size_bytes < 0.1
            or brickraft_brick_free_inodes / brickraft_brick_inodes < 0.1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "The disk of {{ $labels.brick }} has less than 10% free space or inodes"
          description: "Remove files, or add bricks: brickraft volume add-brick {{ $labels.volume }}"

      - alert: DamagedFiles
        expr: brickraft_damaged_files > 0
        for: 15m
        labels:
          severity: critical
        annotations:
          summary: "{{ $value }} files on {{ $labels.brick }} are corrupted and have not been repaired"
          description: "Check the disk, and see brickraft volume heal {{ $labels.volume }} info"

  - name: brickraft-store
    rules:
      - alert: ServerAway
        expr: up{job="brickraft"} == 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "Server {{ $labels.instance }} is unreachable"

      - alert: NoLeader
        expr: etcd_server_has_leader == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Member {{ $labels.instance }} has no leader and cannot accept writes"
          description: "A majority of the members must be up and able to reach each other. See brickraft peer status"

      - alert: SlowFsync
        expr: histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket[5m])) > 0.5
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "p99 WAL fsync latency on {{ $labels.instance }} is {{ $value }} s"
          description: "Writes, elections and failovers are slow. Move --data-dir to a faster disk"

      - alert: SnapshotScheduleFailing
        expr: brickraft_snapshot_schedules_failing > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} snapshot schedules of volume {{ $labels.volume }} are failing"
          description: "See brickraft volume snapshot schedule list {{ $labels.volume }}"

      - alert: GeoReplicationFailing
        expr: brickraft_geo_replication_failing > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Geo-replication of volume {{ $labels.volume }} is failing or falling behind"
          description: "See brickraft volume geo-replication {{ $labels.volume }} status detail"

      - alert: UnionDown
        expr: brickraft_union_up == 0
        for: 3m
        labels:
          severity: critical
        annotations:
          summary: "The union on {{ $labels.mountpoint }} of {{ $labels.instance }} is not responding"
          description: "Check its log in /var/log/brickraft, then unmount it and mount it again"
