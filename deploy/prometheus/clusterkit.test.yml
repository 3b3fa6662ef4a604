# Tests the alerts in simulated time: promtool test rules clusterkit.test.yml
rule_files: [clusterkit.rules.yml]
evaluation_interval: 10s
tests:
  - name: a healthy cluster raises no alert
    interval: 1m
    input_series:
      - { series: 'clusterkit_quorum_ok{cluster="main", instance="a"}', values: 1x600 }
      - { series: 'clusterkit_partitions_without_primary{cluster="main", instance="a"}', values: 0x600 }
      - { series: 'clusterkit_partitions_short{cluster="main", instance="a"}', values: 0x600 }
      - { series: 'clusterkit_nodes{cluster="main", instance="a", status="down"}', values: 0x600 }
      - { series: 'clusterkit_operations{cluster="main", instance="a", kind="drain", state="running"}', values: 1x600 }
      - { series: 'clusterkit_hooks_failed_total{cluster="main", instance="a"}', values: 3x600 }
      - { series: 'clusterkit_hooks_panicked_total{cluster="main", instance="a"}', values: 0x600 }
      - { series: 'clusterkit_paused{cluster="main", instance="a", work="drain"}', values: 0x600 }
    promql_expr_test:
      - { expr: count(ALERTS) or vector(0), eval_time: 5h, exp_samples: [{ labels: '{}', value: 0 }] }

  - name: no node can be scraped
    interval: 1m
    input_series: []
    alert_rule_test:
      - { eval_time: 50s, alertname: ClusterKitSilent }
      - eval_time: 2m
        alertname: ClusterKitSilent
        exp_alerts:
          - exp_labels: { severity: page }
            exp_annotations:
              summary: Prometheus cannot scrape any node of the cluster.
              description: Check that the processes run and that Prometheus reaches them. Then run `clusterkit status`.
              runbook: docs/guides/operations/alerts.md#clusterkitsilent

  - name: of three clusters, one loses its targets and one was never scraped
    interval: 1m
    input_series:
      - { series: 'clusterkit_quorum_ok{cluster="main", instance="a"}', values: 1x60 }
      - { series: 'up{job="clusterkit", cluster="main", instance="a"}', values: 1x60 }
      - { series: 'up{job="clusterkit", cluster="main", instance="b"}', values: 0x60 }
      - { series: 'clusterkit_quorum_ok{cluster="gone", instance="c"}', values: 1x5 stale }
      - { series: 'up{job="clusterkit", cluster="new", instance="d"}', values: 0x60 }
    alert_rule_test:
      - eval_time: 10m
        alertname: ClusterKitSilent
        exp_alerts:
          - exp_labels: { severity: page, cluster: gone }
            exp_annotations: &silent
              summary: Prometheus cannot scrape any node of the cluster.
              description: Check that the processes run and that Prometheus reaches them. Then run `clusterkit status`.
              runbook: docs/guides/operations/alerts.md#clusterkitsilent
          - exp_labels: { severity: page, cluster: new }
            exp_annotations: *silent

  - name: one isolated node is not a lost quorum
    interval: 10s
    input_series:
      - { series: 'clusterkit_quorum_ok{cluster="main", instance="a"}', values: 0x60 }
      - { series: 'clusterkit_quorum_ok{cluster="main", instance="b"}', values: 1x60 }
    alert_rule_test:
      - { eval_time: 5m, alertname: ClusterKitNoMajority }

  - name: partitions without an in-sync replica on a running node
    interval: 10s
    input_series:
      - { series: 'clusterkit_partitions_without_primary{cluster="main", instance="a"}', values: 3x60 }
    alert_rule_test:
      - { eval_time: 20s, alertname: ClusterKitPartitionsUnserved }
      - eval_time: 1m
        alertname: ClusterKitPartitionsUnserved
        exp_alerts:
          - exp_labels: { severity: page, cluster: main }
            exp_annotations:
              summary: No node serves 3 partitions.
              description: Their in-sync replicas are down, stalled or cut off from each other. To see the cause, run `clusterkit status`.
              runbook: docs/guides/operations/alerts.md#clusterkitpartitionsunserved

  - name: partitions refuse writes
    interval: 10s
    input_series:
      - { series: 'clusterkit_partitions_read_only{cluster="main", instance="a"}', values: 3x60 }
    alert_rule_test:
      - { eval_time: 20s, alertname: ClusterKitPartitionsReadOnly }
      - eval_time: 1m
        alertname: ClusterKitPartitionsReadOnly
        exp_alerts:
          - exp_labels: { severity: page, cluster: main }
            exp_annotations:
              summary: 3 partitions refuse writes.
              description: They are below min_in_sync, or disks are full. To see the cause, run `clusterkit status`.
              runbook: docs/guides/operations/alerts.md#clusterkitpartitionsreadonly

  - name: replicas are missing for 15 minutes
    interval: 1m
    input_series:
      - { series: 'clusterkit_partitions_short{cluster="main", instance="a"}', values: 7x60 }
      - { series: 'clusterkit_partitions_short{cluster="main", instance="b"}', values: 7x60 }
    alert_rule_test:
      - { eval_time: 14m, alertname: ClusterKitCopiesMissing }
      - eval_time: 16m
        alertname: ClusterKitCopiesMissing
        exp_alerts:
          - exp_labels: { severity: ticket, cluster: main }
            exp_annotations:
              summary: 7 partitions have been under-replicated for 15 minutes.
              description: A node has been down for longer than the repair delay, a transfer is failing or slow, or repair is paused. To see why, run `clusterkit status`.
              runbook: docs/guides/operations/alerts.md#clusterkitcopiesmissing

  - name: an operation is overdue for 5 minutes
    interval: 1m
    input_series:
      - { series: 'clusterkit_operations{cluster="main", instance="a", kind="drain", state="overdue"}', values: 1x60 }
    alert_rule_test:
      - { eval_time: 4m, alertname: ClusterKitOperationOverdue }
      - eval_time: 6m
        alertname: ClusterKitOperationOverdue
        exp_alerts:
          - exp_labels: { severity: ticket, cluster: main, kind: drain }
            exp_annotations:
              summary: An operation of the kind drain is overdue.
              description: To see what it waits for, run `clusterkit operations` and `clusterkit status`.
              runbook: docs/guides/operations/alerts.md#clusterkitoperationoverdue

  - name: requests fail in one failover, and later for long
    interval: 1m
    input_series:
      - { series: 'clusterkit_requests_failed_total{cluster="main", instance="a"}', values: 0x5 40x14 41+1x20 }
    alert_rule_test:
      - { eval_time: 11m, alertname: ClusterKitRequestsFail }
      - eval_time: 30m
        alertname: ClusterKitRequestsFail
        exp_alerts:
          - exp_labels: { severity: page, cluster: main }
            exp_annotations:
              summary: Requests keep failing because of the cluster.
              description: To see the last error, run `clusterkit status`.
              runbook: docs/guides/operations/alerts.md#clusterkitrequestsfail

  - name: a notice about a machine lasts
    interval: 1m
    input_series:
      - { series: 'clusterkit_notices{cluster="main", instance="a", kind="machine"}', values: 1x20 }
    alert_rule_test:
      - { eval_time: 9m, alertname: ClusterKitMachineCrowded }
      - eval_time: 11m
        alertname: ClusterKitMachineCrowded
        exp_alerts:
          - exp_labels: { severity: ticket, cluster: main }
            exp_annotations:
              summary: One machine has most of the voters, or most of the replicas of a partition.
              description: To see which node to move, run `clusterkit status`.
              runbook: docs/guides/operations/alerts.md#clusterkitmachinecrowded

  - name: a notice about a stop lasts
    interval: 1m
    input_series:
      - { series: 'clusterkit_notices{cluster="main", instance="a", kind="stop"}', values: 1x20 }
    alert_rule_test:
      - { eval_time: 9m, alertname: ClusterKitStopWaits }
      - eval_time: 11m
        alertname: ClusterKitStopWaits
        exp_alerts:
          - exp_labels: { severity: ticket, cluster: main }
            exp_annotations:
              summary: Nodes have waited to stop for 10 minutes. Each is killed when its grace period ends.
              description: To see what it waits for, run `clusterkit status`.
              runbook: docs/guides/operations/alerts.md#clusterkitstopwaits

  - name: a disk turns slow
    interval: 1m
    input_series:
      - series: 'clusterkit_slow_node{cluster="main", instance="a", peer="node-2", resource="disk"}'
        values: _x5 1x5 stale
    alert_rule_test:
      - { eval_time: 5m, alertname: ClusterKitNodeSlow }
      - eval_time: 7m
        alertname: ClusterKitNodeSlow
        exp_alerts:
          - exp_labels: { severity: ticket, cluster: main, peer: node-2, resource: disk }
            exp_annotations:
              summary: node-2 is much slower than its peers (disk).
              description: To see whether writes wait for it, run `clusterkit status`. Repair or replace the machine.
              runbook: docs/guides/operations/alerts.md#clusterkitnodeslow
      - { eval_time: 12m, alertname: ClusterKitNodeSlow }

  - name: a hook fails once
    interval: 1m
    input_series:
      - { series: 'clusterkit_hooks_failed_total{cluster="main", instance="a"}', values: 0x5 1x60 }
      - { series: 'clusterkit_hooks_panicked_total{cluster="main", instance="a"}', values: 0x65 }
    alert_rule_test:
      - { eval_time: 4m, alertname: ClusterKitHooksFail }
      - eval_time: 8m
        alertname: ClusterKitHooksFail
        exp_alerts:
          - exp_labels: { severity: ticket, cluster: main, instance: a }
            exp_annotations:
              summary: Hooks of the application fail on a.
              description: The node's log has the error of each call. To see what the cluster waits for, run `clusterkit status`.
              runbook: docs/guides/operations/alerts.md#clusterkithooksfail
      - { eval_time: 30m, alertname: ClusterKitHooksFail }

  - name: a pause is forgotten
    interval: 1m
    input_series:
      - { series: 'clusterkit_paused{cluster="main", instance="a", work="balance"}', values: 1x600 }
    alert_rule_test:
      - { eval_time: 3h, alertname: ClusterKitPauseForgotten }
      - eval_time: 5h
        alertname: ClusterKitPauseForgotten
        exp_alerts:
          - exp_labels: { severity: ticket, cluster: main, work: balance }
            exp_annotations:
              summary: Work of the kind balance has been paused for 4 hours.
              description: To resume it, run `clusterkit resume balance`. To see the cluster, run `clusterkit status`.
              runbook: docs/guides/operations/alerts.md#clusterkitpauseforgotten

  - name: a node stays hot, and another cluster is uneven but idle
    interval: 1m
    input_series:
      - { series: 'clusterkit_load_imbalance_permille{cluster="main", instance="a"}', values: 2000x60 }
      - { series: 'clusterkit_load_requests_total{cluster="main", instance="a"}', values: 0+6000x60 }
      - { series: 'clusterkit_load_imbalance_permille{cluster="idle", instance="b"}', values: 3000x60 }
      - { series: 'clusterkit_load_requests_total{cluster="idle", instance="b"}', values: 0+6x60 }
    alert_rule_test:
      - { eval_time: 20m, alertname: ClusterKitNodeHot }
      - eval_time: 40m
        alertname: ClusterKitNodeHot
        exp_alerts:
          - exp_labels: { severity: ticket, cluster: main }
            exp_annotations:
              summary: A node has had 2 times its share of the load for 30 minutes.
              description: To see which one and why, run `clusterkit load`. To see the cluster, run `clusterkit status`.
              runbook: docs/guides/operations/alerts.md#clusterkitnodehot

  - name: a certificate is not renewed
    interval: 1m
    input_series:
      - { series: 'clusterkit_certificate_ends_timestamp_seconds{cluster="main", instance="a"}', values: 400000x1200 }
    alert_rule_test:
      - { eval_time: 14h, alertname: ClusterKitCertificateEnds }
      - eval_time: 16h
        alertname: ClusterKitCertificateEnds
        exp_alerts:
          - exp_labels: { severity: ticket, cluster: main, instance: a }
            exp_annotations:
              summary: A certificate of a expires in less than 4 days.
              description: Replace the files of CLUSTERKIT_CERTIFICATE, if that is set. Otherwise the node could not renew its own, and its log says why. If every copy of the CA key is lost, run `clusterkit authority rotate`.
              runbook: docs/guides/operations/alerts.md#clusterkitcertificateends

  - name: the last join token expires
    interval: 1m
    input_series:
      - { series: 'clusterkit_findings{cluster="main", instance="a", code="token_expiry"}', values: 0x10 1x20 }
    alert_rule_test:
      - { eval_time: 15m, alertname: ClusterKitTokenEnds }
      - eval_time: 25m
        alertname: ClusterKitTokenEnds
        exp_alerts:
          - exp_labels: { severity: ticket, cluster: main }
            exp_annotations:
              summary: A token of the cluster main is about to expire, or has expired.
              description: To see which one, run `clusterkit status`. Make another with `clusterkit token create`.
              runbook: docs/guides/operations/alerts.md#clusterkittokenends

  - name: the daily backup fails
    interval: 1m
    input_series:
      - { series: 'clusterkit_last_backup_timestamp_seconds{cluster="main", instance="a"}', values: 0x1700 }
    alert_rule_test:
      - { eval_time: 25h, alertname: ClusterKitBackupOverdue }
      - eval_time: 27h
        alertname: ClusterKitBackupOverdue
        exp_alerts:
          - exp_labels: { severity: ticket, cluster: main }
            exp_annotations:
              summary: No backup has been completed for more than a day.
              description: Check the job that runs `clusterkit backup`. To see the cluster, run `clusterkit status`.
              runbook: docs/guides/operations/alerts.md#clusterkitbackupoverdue

  - name: there has never been a backup
    interval: 1m
    input_series:
      - { series: 'clusterkit_quorum_ok{cluster="main", instance="a"}', values: 1x1700 }
    alert_rule_test:
      - { eval_time: 25h, alertname: ClusterKitBackupOverdue }
      - eval_time: 27h
        alertname: ClusterKitBackupOverdue
        exp_alerts:
          - exp_labels: { severity: ticket, cluster: main }
            exp_annotations:
              summary: No backup has been completed for more than a day.
              description: Check the job that runs `clusterkit backup`. To see the cluster, run `clusterkit status`.
              runbook: docs/guides/operations/alerts.md#clusterkitbackupoverdue

  - name: a loss of data is not acknowledged
    interval: 1m
    input_series:
      - { series: 'clusterkit_alarms{cluster="main", instance="a", kind="data_loss"}', values: 0x5 3x5 }
    alert_rule_test:
      - { eval_time: 5m, alertname: ClusterKitDataLoss }
      - eval_time: 8m
        alertname: ClusterKitDataLoss
        exp_alerts:
          - exp_labels: { severity: page, cluster: main }
            exp_annotations:
              summary: Acknowledged writes may be lost.
              description: To see which partitions, run `clusterkit status`. The alert stays until `clusterkit acknowledge`.
              runbook: docs/guides/operations/alerts.md#clusterkitdataloss

  - name: the scrub has found replicas that differ
    interval: 1m
    input_series:
      - { series: 'clusterkit_alarms{cluster="main", instance="a", kind="divergence"}', values: 0x5 3x5 }
    alert_rule_test:
      - { eval_time: 5m, alertname: ClusterKitReplicasDiffer }
      - eval_time: 8m
        alertname: ClusterKitReplicasDiffer
        exp_alerts:
          - exp_labels: { severity: ticket, cluster: main }
            exp_annotations:
              summary: The replicas of a partition differ.
              description: To see which ones, run `clusterkit verify`. To see the cluster, run `clusterkit status`.
              runbook: docs/guides/operations/alerts.md#clusterkitreplicasdiffer

  - name: replicas have been halted for 30 minutes
    interval: 1m
    input_series:
      - { series: 'clusterkit_alarms{cluster="main", instance="a", kind="replica_halted"}', values: 0x5 3x40 }
    alert_rule_test:
      - { eval_time: 30m, alertname: ClusterKitReplicaHalted }
      - eval_time: 40m
        alertname: ClusterKitReplicaHalted
        exp_alerts:
          - exp_labels: { severity: ticket, cluster: main }
            exp_annotations:
              summary: Replicas cannot apply their entries.
              description: Finish the rollout of the application, or roll it back. To see the reason, run `clusterkit status`.
              runbook: docs/guides/operations/alerts.md#clusterkitreplicahalted

  - name: partitions have had timestamps in the future for 1 minute
    interval: 1m
    input_series:
      - { series: 'clusterkit_alarms{cluster="main", instance="a", kind="time_ahead"}', values: 0x5 3x5 }
    alert_rule_test:
      - { eval_time: 5m, alertname: ClusterKitTimeAhead }
      - eval_time: 8m
        alertname: ClusterKitTimeAhead
        exp_alerts:
          - exp_labels: { severity: page, cluster: main }
            exp_annotations:
              summary: Partitions have timestamps in the future, so nothing expires there.
              description: Check all clocks, and run `clusterkit reset-time`. To see the cluster, run `clusterkit status`.
              runbook: docs/guides/operations/alerts.md#clusterkittimeahead

  - name: a node's clock has been off for 1 minute
    interval: 1m
    input_series:
      - { series: 'clusterkit_clock_error_seconds{cluster="main", instance="a"}', values: 0x5 3x5 }
    alert_rule_test:
      - { eval_time: 5m, alertname: ClusterKitWrongClock }
      - eval_time: 8m
        alertname: ClusterKitWrongClock
        exp_alerts:
          - exp_labels: { severity: ticket, cluster: main, instance: a }
            exp_annotations:
              summary: The clock of a is off by 3 s.
              description: The node uses the time of the others until it is corrected. To see the cluster, run `clusterkit status`.
              runbook: docs/guides/operations/alerts.md#clusterkitwrongclock

  - name: an alarm of an object has been parked for 15 minutes
    interval: 1m
    input_series:
      - { series: 'clusterkit_object_alarms{cluster="main", instance="a", state="parked"}', values: 0x5 1x20 }
    alert_rule_test:
      - { eval_time: 15m, alertname: ClusterKitObjectAlarms }
      - eval_time: 25m
        alertname: ClusterKitObjectAlarms
        exp_alerts:
          - exp_labels: { severity: ticket, cluster: main, state: parked }
            exp_annotations:
              summary: Alarms of durable objects are parked.
              description: Their hooks have not run, or have not succeeded. To see the cause, run `clusterkit status`.
              runbook: docs/guides/operations/alerts.md#clusterkitobjectalarms
