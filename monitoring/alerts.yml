# Alerts for Prometheus. They expect the job name `coracle`, as in prometheus.yml.
groups:
  - name: coracle
    rules:
      - alert: CoracleNodeDown
        expr: up{job="coracle"} == 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} does not respond"
          description: "The cluster continues as long as a majority is up. `coracle status` shows the other nodes. Start the node again, or replace it."
      - alert: CoracleNoLeader
        # Nodes that are down report nothing, so that only `up` shows the loss of all.
        expr: (sum by (job) (coracle_is_leader) or 0 * sum by (job) (up{job="coracle"})) < 1
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "The cluster has no leader, and rejects writes"
          description: "Start enough nodes for a majority, and check the network between them. `coracle status` shows who responds."
      - alert: CoracleDiskFull
        expr: coracle_no_space == 1 or coracle_disk_free_bytes / coracle_disk_size_bytes < 0.05
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "The disk of {{ $labels.instance }} is full, or nearly so"
          description: "Free some space. A node without space rejects writes, and continues by itself as soon as there is some."
      - alert: CoracleDiskReserve
        expr: coracle_disk_room_bytes < coracle_disk_reserve_bytes
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is close to its disk reserve"
          description: "Delete keys or add disk space. Writes that add data are refused once no majority has room."
      - alert: CoracleDiskSlow
        expr: coracle_disk_slow == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "The disk of {{ $labels.instance }} is slow"
          description: "Writes to the log exceed their time limit, so that the node does not lead."
      - alert: CoracleLogDamaged
        expr: coracle_damaged_entries > 0
        for: 10m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} cannot repair its log"
          description: "Start all members, because one of them may have the missing entries. `coracle status` has the details."
      - alert: CoracleReplicasDiverged
        expr: coracle_diverged_replicas > 0
        labels: { severity: critical }
        annotations:
          summary: "{{ $value }} replicas disagree with the others"
          description: "`coracle verify` shows the nodes and the next step."
      - alert: CoracleMemberBehind
        expr: coracle_peer_lag_entries > 100000
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The node {{ $labels.peer }} is {{ $value }} entries behind the leader"
          description: "The cluster may not survive the loss of another node. Check the disk and the connection of this one."
      - alert: CoracleLeaderChanges
        expr: increase(coracle_leader_changes_total[15m]) > 5
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has had more than 5 leaders in 15 minutes"
          description: "Check the network and the disks, or set a longer --election-timeout."
      - alert: CoracleRequestsFail
        expr: >-
          sum by (instance) (rate(coracle_request_failures_total[5m]))
          > 0.05 * sum by (instance) (rate(coracle_request_duration_seconds_count[5m]))
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "More than 5 % of the requests to {{ $labels.instance }} fail"
      - alert: CoracleCommitsSlow
        expr: histogram_quantile(0.99, sum by (le) (rate(coracle_commit_duration_seconds_bucket[5m]))) > 0.5
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "1 % of the commits take longer than {{ $value }} s"
          description: "Compare coracle_log_sync_duration_seconds and coracle_peer_round_trip_seconds: they show whether the disks or the network are slow."
