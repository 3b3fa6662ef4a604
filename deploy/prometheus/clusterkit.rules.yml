# Alerts for ClusterKit clusters. Every node reports the values of the whole cluster, so the rules take the highest one.
# `severity: page` means that users are affected or soon will be. `severity: ticket` can wait until the morning.
# The annotation `runbook` is the path of the alert's procedure in ClusterKit's repository.
groups:
  - name: clusterkit
    rules:
      - alert: ClusterKitSilent
        # A cluster is expected while it has targets in the job `clusterkit`, and for a day after its last sample.
        expr: |
          (
            group by (cluster) (up{job="clusterkit"} or last_over_time(clusterkit_quorum_ok[1d]))
            unless group by (cluster) (clusterkit_quorum_ok)
          ) or on () absent(clusterkit_quorum_ok)
        for: 1m
        labels: { severity: page }
        annotations:
          summary: Prometheus cannot scrape any node of the cluster.
          description: Check that the processes run and that Prometheus reaches them. Then run `clusterkit status`.
          runbook: docs/guides/operations/alerts.md#clusterkitsilent
      - alert: ClusterKitNoMajority
        expr: max by (cluster) (clusterkit_quorum_ok) == 0
        for: 10s
        labels: { severity: page }
        annotations:
          summary: The cluster has no quorum, so it commits nothing and its primaries stop.
          description: Restart the missing voters. To see which they are, run `clusterkit status`.
          runbook: docs/guides/operations/alerts.md#clusterkitnomajority
      - alert: ClusterKitPartitionsUnserved
        expr: max by (cluster) (clusterkit_partitions_without_primary) > 0
        for: 30s
        labels: { severity: page }
        annotations:
          summary: "No node serves {{ $value }} partitions."
          description: Their in-sync replicas are down, stalled or cut off from each other. To see the cause, run `clusterkit status`.
          runbook: docs/guides/operations/alerts.md#clusterkitpartitionsunserved
      - alert: ClusterKitPartitionsReadOnly
        expr: max by (cluster) (clusterkit_partitions_read_only) > 0
        for: 30s
        labels: { severity: page }
        annotations:
          summary: "{{ $value }} partitions refuse writes."
          description: They are below min_in_sync, or disks are full. To see the cause, run `clusterkit status`.
          runbook: docs/guides/operations/alerts.md#clusterkitpartitionsreadonly
      - alert: ClusterKitNodeDown
        expr: max by (cluster) (clusterkit_nodes{status="down"}) > 0
        for: 1m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $value }} nodes are down."
          description: The cluster rebuilds their replicas elsewhere after the repair delay, if enough nodes remain. Start the nodes, or remove them; otherwise the cluster forgets them later. To see how many more may fail, run `clusterkit status`.
          runbook: docs/guides/operations/alerts.md#clusterkitnodedown
      - alert: ClusterKitCopiesMissing
        expr: max by (cluster) (clusterkit_partitions_short) > 0
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $value }} partitions have been under-replicated for 15 minutes."
          description: A node has been down for longer than the repair delay, a transfer is failing or slow, or repair is paused. To see why, run `clusterkit status`.
          runbook: docs/guides/operations/alerts.md#clusterkitcopiesmissing
      - alert: ClusterKitOperationOverdue
        expr: max by (cluster, kind) (clusterkit_operations{state="overdue"}) > 0
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "An operation of the kind {{ $labels.kind }} is overdue."
          description: To see what it waits for, run `clusterkit operations` and `clusterkit status`.
          runbook: docs/guides/operations/alerts.md#clusterkitoperationoverdue
      - alert: ClusterKitRequestsFail
        expr: sum by (cluster) (increase(clusterkit_requests_failed_total[2m])) > 0
        for: 5m
        labels: { severity: page }
        annotations:
          summary: Requests keep failing because of the cluster.
          description: To see the last error, run `clusterkit status`.
          runbook: docs/guides/operations/alerts.md#clusterkitrequestsfail
      - alert: ClusterKitNodeSlow
        expr: max by (cluster, peer, resource) (clusterkit_slow_node) > 0
        for: 1m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $labels.peer }} is much slower than its peers ({{ $labels.resource }})."
          description: To see whether writes wait for it, run `clusterkit status`. Repair or replace the machine.
          runbook: docs/guides/operations/alerts.md#clusterkitnodeslow
      - alert: ClusterKitMachineCrowded
        expr: max by (cluster) (clusterkit_notices{kind="machine"}) > 0
        for: 10m
        labels: { severity: ticket }
        annotations:
          summary: One machine has most of the voters, or most of the replicas of a partition.
          description: To see which node to move, run `clusterkit status`.
          runbook: docs/guides/operations/alerts.md#clusterkitmachinecrowded
      - alert: ClusterKitStopWaits
        expr: max by (cluster) (clusterkit_notices{kind="stop"}) > 0
        for: 10m
        labels: { severity: ticket }
        annotations:
          summary: Nodes have waited to stop for 10 minutes. Each is killed when its grace period ends.
          description: To see what it waits for, run `clusterkit status`.
          runbook: docs/guides/operations/alerts.md#clusterkitstopwaits
      - alert: ClusterKitHooksFail
        expr: sum by (cluster, instance) (increase(clusterkit_hooks_failed_total[10m]) + increase(clusterkit_hooks_panicked_total[10m])) > 0
        labels: { severity: ticket }
        annotations:
          summary: "Hooks of the application fail on {{ $labels.instance }}."
          description: The node's log has the error of each call. To see what the cluster waits for, run `clusterkit status`.
          runbook: docs/guides/operations/alerts.md#clusterkithooksfail
      - alert: ClusterKitPauseForgotten
        expr: max by (cluster, work) (clusterkit_paused) == 1
        for: 4h
        labels: { severity: ticket }
        annotations:
          summary: "Work of the kind {{ $labels.work }} has been paused for 4 hours."
          description: To resume it, run `clusterkit resume {{ $labels.work }}`. To see the cluster, run `clusterkit status`.
          runbook: docs/guides/operations/alerts.md#clusterkitpauseforgotten
      - alert: ClusterKitNodeHot
        expr: >-
          max by (cluster) (clusterkit_load_imbalance_permille) / 1000 > 1.5
          and (sum by (cluster) (rate(clusterkit_load_requests_total[5m])) > 10 or sum by (cluster) (rate(clusterkit_load_units_total[5m])) > 10)
        for: 30m
        labels: { severity: ticket }
        annotations:
          summary: "A node has had {{ $value }} times its share of the load for 30 minutes."
          description: To see which one and why, run `clusterkit load`. To see the cluster, run `clusterkit status`.
          runbook: docs/guides/operations/alerts.md#clusterkitnodehot
      - alert: ClusterKitCertificateEnds
        expr: min by (cluster, instance) (clusterkit_certificate_ends_timestamp_seconds) - time() < 4 * 86400
        for: 10m
        labels: { severity: ticket }
        annotations:
          summary: "A certificate of {{ $labels.instance }} expires in less than 4 days."
          description: Replace the files of CLUSTERKIT_CERTIFICATE, if that is set. Otherwise the node could not renew its own, and its log says why. If every copy of the CA key is lost, run `clusterkit authority rotate`.
          runbook: docs/guides/operations/alerts.md#clusterkitcertificateends
      - alert: ClusterKitTokenEnds
        expr: max by (cluster) (clusterkit_findings{code="token_expiry"}) > 0
        for: 10m
        labels: { severity: ticket }
        annotations:
          summary: "A token of the cluster {{ $labels.cluster }} is about to expire, or has expired."
          description: To see which one, run `clusterkit status`. Make another with `clusterkit token create`.
          runbook: docs/guides/operations/alerts.md#clusterkittokenends
      - alert: ClusterKitBackupOverdue
        # For daily backups. A cluster that has never had one has no such metric, and has a day from its first scrape.
        expr: |
          time() - max by (cluster) (clusterkit_last_backup_timestamp_seconds) > 26 * 3600
          or (
            group by (cluster) (clusterkit_quorum_ok) and group by (cluster) (clusterkit_quorum_ok offset 26h)
            unless group by (cluster) (clusterkit_last_backup_timestamp_seconds)
          )
        for: 10m
        labels: { severity: ticket }
        annotations:
          summary: No backup has been completed for more than a day.
          description: Check the job that runs `clusterkit backup`. To see the cluster, run `clusterkit status`.
          runbook: docs/guides/operations/alerts.md#clusterkitbackupoverdue
      - alert: ClusterKitDataLoss
        expr: max by (cluster) (clusterkit_alarms{kind="data_loss"}) > 0
        labels: { severity: page }
        annotations:
          summary: Acknowledged writes may be lost.
          description: To see which partitions, run `clusterkit status`. The alert stays until `clusterkit acknowledge`.
          runbook: docs/guides/operations/alerts.md#clusterkitdataloss
      - alert: ClusterKitReplicasDiffer
        expr: max by (cluster) (clusterkit_alarms{kind="divergence"}) > 0
        labels: { severity: ticket }
        annotations:
          summary: The replicas of a partition differ.
          description: To see which ones, run `clusterkit verify`. To see the cluster, run `clusterkit status`.
          runbook: docs/guides/operations/alerts.md#clusterkitreplicasdiffer
      - alert: ClusterKitReplicaHalted
        expr: max by (cluster) (clusterkit_alarms{kind="replica_halted"}) > 0
        for: 30m
        labels: { severity: ticket }
        annotations:
          summary: Replicas cannot apply their entries.
          description: Finish the rollout of the application, or roll it back. To see the reason, run `clusterkit status`.
          runbook: docs/guides/operations/alerts.md#clusterkitreplicahalted
      - alert: ClusterKitTimeAhead
        expr: max by (cluster) (clusterkit_alarms{kind="time_ahead"}) > 0
        for: 1m
        labels: { severity: page }
        annotations:
          summary: Partitions have timestamps in the future, so nothing expires there.
          description: Check all clocks, and run `clusterkit reset-time`. To see the cluster, run `clusterkit status`.
          runbook: docs/guides/operations/alerts.md#clusterkittimeahead
      - alert: ClusterKitWrongClock
        expr: max by (cluster, instance) (clusterkit_clock_error_seconds) > 0
        for: 1m
        labels: { severity: ticket }
        annotations:
          summary: "The clock of {{ $labels.instance }} is off by {{ $value }} s."
          description: The node uses the time of the others until it is corrected. To see the cluster, run `clusterkit status`.
          runbook: docs/guides/operations/alerts.md#clusterkitwrongclock
      - alert: ClusterKitObjectAlarms
        expr: sum by (cluster, state) (clusterkit_object_alarms) > 0
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: "Alarms of durable objects are {{ $labels.state }}."
          description: Their hooks have not run, or have not succeeded. To see the cause, run `clusterkit status`.
          runbook: docs/guides/operations/alerts.md#clusterkitobjectalarms
