# Prometheus alerting rules. They assume the job name `coracle`, as in prometheus.yml.
# On a node with several groups, each group's metrics have a `group` label, but the node's own, such as readiness, do not.
groups:
  - name: coracle
    rules:
      - alert: CoracleNodeDown
        expr: up{job="coracle"} == 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is down"
          description: "The cluster stays available as long as a majority is up. Check the other nodes with `coracle status`, then restart or replace this one."
      - alert: CoracleNoLeader
        # Nodes that are down export nothing, so fall back to `up` to detect a total outage.
        expr: (sum by (job, group) (coracle_is_leader) or on (job) 0 * sum by (job) (up{job="coracle"})) < 1
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "The cluster has no leader and is rejecting writes"
          description: "Start enough nodes to form a quorum, and check the network between them. `coracle status` shows which nodes are reachable."
      - alert: CoracleNodeCutOff
        expr: coracle_has_leader == 0 and on (job, group) coracle_is_leader == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is running but cut off from the leader"
          description: "The cluster may not survive another node failure. Check the node's log, peer port and certificate. If it was removed from the cluster, stop it."
      - alert: CoracleNodeNotReady
        expr: coracle_ready == 0 and ignoring (group) coracle_has_leader == 1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot serve requests"
          description: "`coracle status` and /health/ready show the reason."
      - alert: CoracleStalled
        expr: sum without (severity) (coracle_problems{kind=~"commit-stalled|apply-stalled|storage-stalled|reads-failing|withdrawn|peers-missing"}) > 0
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} is running but cannot serve requests ({{ $labels.kind }})"
          description: "`coracle status` shows the cause and the next step. Do not stop a withdrawn node before you have backed it up."
      - alert: CoracleNetworkFault
        expr: sum without (severity) (coracle_problems{kind=~"replication-stalled|writes-failing|other-cluster"}) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has a problem with its peer connections ({{ $labels.kind }})"
          description: "`coracle status` shows the cause and the next step."
      - alert: CoracleRedundancyLost
        expr: >-
          (coracle_failures_tolerated == 0 and coracle_ready == 1)
          and on (instance) coracle_members{role="voter"} >= 3
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} reports that the cluster cannot survive another failure"
          description: "`coracle status` names the voters that are down, impaired or behind."
      - alert: CoracleCertificateExpiresSoon
        expr: coracle_certificate_expiry_timestamp_seconds - time() < 21 * 86400
        labels: { severity: warning }
        annotations:
          summary: "The certificate or CA on {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          description: "Repeat the original `coracle certs` command with all its names, add `--force`, and replace the node's certificate and key. Under systemd, then run `systemctl restart coracle`, one node at a time, because the service has a copy of the old key. On Kubernetes, update the secret. If the CA is expiring, rotate it instead."
      - alert: CoracleCertificateExpiring
        expr: coracle_certificate_expiry_timestamp_seconds - time() < 3 * 86400
        labels: { severity: critical }
        annotations:
          summary: "The certificate or CA on {{ $labels.instance }} expires within 3 days, or has expired"
          description: "Peers and clients reject an expired certificate. Repeat the original `coracle certs` command with all its names, add `--force`, and replace the node's certificate and key. Under systemd, then run `systemctl restart coracle`, one node at a time, because the service has a copy of the old key. On Kubernetes, update the secret. If the CA is expiring, rotate it instead."
      - alert: CoracleNoBackup
        expr: max by (job) (coracle_last_backup_timestamp_seconds) == 0
        for: 26h
        labels: { severity: warning }
        annotations:
          summary: "The cluster has no known backup"
          description: "Run `coracle backup` daily."
      - alert: CoracleBackupOld
        expr: time() - max by (job) (coracle_last_backup_timestamp_seconds > 0) > 26 * 3600
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The last backup is {{ $value | humanizeDuration }} old"
          description: "Check the job that runs `coracle backup`."
      - alert: CoracleArchiveProblem
        expr: max by (job) (coracle_problems{kind="archive"}) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The continuous backup is behind, or has a second timeline"
          description: "Run `coracle status` for the cause, and `coracle archive list` for what can be restored."
      - alert: CoracleQuotaFilling
        expr: max by (job) (coracle_data_bytes / coracle_quota_bytes) > 0.8
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The data uses {{ $value | humanizePercentage }} of its quota"
          description: "Delete keys, or raise the quota with `coracle quota set`."
      - alert: CoracleQuotaFull
        expr: max by (job) (coracle_data_bytes / coracle_quota_bytes) > 0.95
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "The quota is used up or almost used up"
          description: "Writes that would exceed the quota are refused. Delete keys, or raise it with `coracle quota set`."
      - alert: CoracleDiskFull
        expr: coracle_no_space == 1 or coracle_disk_free_bytes / coracle_disk_size_bytes < 0.05
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "Disk on {{ $labels.instance }} is full or almost full"
          description: "Free some space. A node with a full disk rejects writes, and recovers automatically once space is available."
      - alert: CoracleDiskReserve
        expr: coracle_disk_room_bytes < coracle_disk_reserve_bytes
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is close to its disk reserve"
          description: "Delete keys or add disk space. Writes that add data are refused unless a majority has free space above the reserve."
      - alert: CoracleRepairRoom
        expr: coracle_repair_room_bytes < coracle_disk_reserve_bytes
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is almost too full to be repaired"
          description: "Delete keys or add disk space. A node that lags or has damaged data needs room for a snapshot."
      - alert: CoracleSnapshotDoesNotFit
        expr: coracle_snapshot_shortage_bytes > 0
        for: 15m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has no room for the snapshot that it needs"
          description: "Add the disk space that `coracle status` names, and make sure that all other voters are up."
      - alert: CoracleDiskSlow
        expr: coracle_disk_slow == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "Disk on {{ $labels.instance }} is slow"
          description: "Log writes are taking too long, so the node will not act as leader."
      - alert: CoracleLogDamaged
        expr: coracle_damaged_entries > 0
        for: 10m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} cannot repair its log"
          description: "Start all members, since any of them may have the missing entries. See `coracle status` for details."
      - alert: CoracleReplicasDiverged
        expr: coracle_diverged_replicas > 0
        labels: { severity: critical }
        annotations:
          summary: "{{ $value }} replicas have diverged"
          description: "Run `coracle verify` to see which nodes are affected and what to do."
      - alert: CoracleMemberBehind
        expr: coracle_peer_lag_entries > 100000
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Node {{ $labels.peer }} is {{ $value }} entries behind the leader"
          description: "The cluster may not survive another node failure. Check this node's disk and network."
      - alert: CoracleMemberReplaced
        expr: increase(coracle_member_replacements_total[1h]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has replaced a member that had lost its data"
          description: "Unless this was planned, check that the new node's volume is mounted and persistent."
      - alert: CoracleLeaderChanges
        expr: increase(coracle_leader_changes_total[15m]) > 5
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has seen more than 5 leader changes in 15 minutes"
          description: "Check the network and the disks, or raise --election-timeout."
      - alert: CoracleRequestsFail
        expr: >-
          sum by (instance, group) (rate(coracle_request_failures_total[5m]))
          > 0.05 * sum by (instance, group) (rate(coracle_request_duration_seconds_count[5m]))
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "More than 5% of requests to {{ $labels.instance }} are failing"
      - alert: CoracleCommitsSlow
        expr: histogram_quantile(0.99, sum by (group, le) (rate(coracle_commit_duration_seconds_bucket[5m]))) > 0.5
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "p99 commit latency is {{ $value }} s"
          description: "Compare coracle_log_sync_duration_seconds and coracle_peer_round_trip_seconds to see whether the disks or the network are the bottleneck."
