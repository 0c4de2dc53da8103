# Run with `promtool test rules alerts_test.yml`. Each case has input series with one sample a minute, and the alerts that must or must not fire.
rule_files: [alerts.yml]
evaluation_interval: 15s
tests:
  - name: three nodes that are well alert of nothing
    interval: 15s
    input_series:
      - {series: 'up{job="holdfast", instance="n1", cluster="c"}', values: 1x60}
      - {series: 'up{job="holdfast", instance="n2", cluster="c"}', values: 1x60}
      - {series: 'up{job="holdfast", instance="n3", cluster="c"}', values: 1x60}
      - {series: 'holdfast_ready{instance="n1", cluster="c"}', values: 1x60}
      - {series: 'holdfast_ready{instance="n2", cluster="c"}', values: 1x60}
      - {series: 'holdfast_ready{instance="n3", cluster="c"}', values: 1x60}
      - {series: 'holdfast_raft_leader_known{instance="n1", cluster="c"}', values: 1x60}
      - {series: 'holdfast_raft_leader{instance="n1", cluster="c"}', values: 1x60}
      - {series: 'holdfast_raft_leader{instance="n2", cluster="c"}', values: 0x60}
      - {series: 'holdfast_build_info{instance="n1", cluster="c", version="1"}', values: 1x60}
      - {series: 'holdfast_build_info{instance="n2", cluster="c", version="1"}', values: 1x60}
      - {series: 'holdfast_raft_leader_changes_total{instance="n1", cluster="c"}', values: 1x60}
      - {series: 'holdfast_lease_expired_total{instance="n1", cluster="c"}', values: 0+1x60}
    alert_rule_test:
      - {eval_time: 14m, alertname: HoldfastNodeDown, exp_alerts: []}
      - {eval_time: 14m, alertname: HoldfastMajorityAtRisk, exp_alerts: []}
      - {eval_time: 14m, alertname: HoldfastNoLeader, exp_alerts: []}
      - {eval_time: 14m, alertname: HoldfastTwoLeaders, exp_alerts: []}
      - {eval_time: 14m, alertname: HoldfastVersionsDiffer, exp_alerts: []}
      - {eval_time: 14m, alertname: HoldfastLeaderChanges, exp_alerts: []}

  - name: a flapping link alerts of timeouts, and not of refusals
    interval: 1m
    input_series:
      - {series: 'holdfast_raft_connection_timeouts_total{instance="n1", cluster="c", reason="silent peer"}', values: 0+1x20}
      - {series: 'holdfast_raft_connection_timeouts_total{instance="n2", cluster="c", reason="silent peer"}', values: 0x9 1x10}
      - {series: 'holdfast_raft_messages_dropped_total{instance="n2", cluster="c", reason="pre-vote against a live leader"}', values: 0+5x20}
    alert_rule_test:
      - {eval_time: 15m, alertname: HoldfastPeersRefused, exp_alerts: []}
      - eval_time: 15m
        alertname: HoldfastPeersTimeOut
        exp_alerts:
          - exp_labels: {severity: warning, instance: n1, cluster: c}
            exp_annotations:
              summary: The Raft connections of n1 keep timing out.
              runbook: docs/operations/runbook.md#holdfastpeerstimeout

  - name: a damaged store alerts until an hour after its repair, and a scrub after a day without one
    interval: 1m
    input_series:
      - {series: 'holdfast_store_damaged{instance="n1", cluster="c"}', values: 0x4 1x1 0x70}
      - {series: 'holdfast_store_repairs_total{instance="n1", cluster="c"}', values: 0x6 1x70}
      - {series: 'holdfast_scrub_age_seconds{instance="n2", cluster="c"}', values: 86000+60x20}
    alert_rule_test:
      - {eval_time: 4m, alertname: HoldfastStoreDamaged, exp_alerts: []}
      - eval_time: 5m
        alertname: HoldfastStoreDamaged
        exp_alerts: &damaged
          - exp_labels: {severity: warning, instance: n1, cluster: c}
            exp_annotations:
              summary: n1 has found damage in its store.
              runbook: docs/operations/runbook.md#holdfaststoredamaged
      - {eval_time: 30m, alertname: HoldfastStoreDamaged, exp_alerts: *damaged}
      - {eval_time: 70m, alertname: HoldfastStoreDamaged, exp_alerts: []}
      - {eval_time: 5m, alertname: HoldfastScrubOverdue, exp_alerts: []}
      - eval_time: 10m
        alertname: HoldfastScrubOverdue
        exp_alerts:
          - exp_labels: {severity: warning, instance: n2, cluster: c}
            exp_annotations:
              summary: n2 has not verified its store for a day.
              runbook: docs/operations/runbook.md#holdfastscruboverdue

  - name: one of three is dead; the majority is at risk
    interval: 15s
    input_series:
      - {series: 'up{job="holdfast", instance="n1", cluster="c"}', values: 1x60}
      - {series: 'up{job="holdfast", instance="n2", cluster="c"}', values: 1x60}
      - {series: 'up{job="holdfast", instance="n3", cluster="c"}', values: 0x60}
      - {series: 'holdfast_ready{instance="n1", cluster="c"}', values: 1x60}
      - {series: 'holdfast_ready{instance="n2", cluster="c"}', values: 1x60}
    alert_rule_test:
      - eval_time: 30s
        alertname: HoldfastNodeDown
        exp_alerts: []
      - eval_time: 2m
        alertname: HoldfastNodeDown
        exp_alerts:
          - exp_labels: {severity: warning, job: holdfast, instance: n3, cluster: c}
            exp_annotations: {summary: n3 does not answer., runbook: docs/operations/runbook.md#holdfastnodedown}
      - eval_time: 6m
        alertname: HoldfastMajorityAtRisk
        exp_alerts:
          - exp_labels: {severity: critical, cluster: c}
            exp_annotations:
              summary: "2 nodes of c serve: one more lost, and nothing is granted."
              runbook: docs/operations/runbook.md#holdfastmajorityatrisk

  - name: one of five is dead, and the majority is not at risk
    interval: 15s
    input_series:
      - {series: 'up{job="holdfast", instance="n1", cluster="c"}', values: 1x60}
      - {series: 'up{job="holdfast", instance="n2", cluster="c"}', values: 1x60}
      - {series: 'up{job="holdfast", instance="n3", cluster="c"}', values: 1x60}
      - {series: 'up{job="holdfast", instance="n4", cluster="c"}', values: 1x60}
      - {series: 'up{job="holdfast", instance="n5", cluster="c"}', values: 0x60}
      - {series: 'holdfast_ready{instance="n1", cluster="c"}', values: 1x60}
      - {series: 'holdfast_ready{instance="n2", cluster="c"}', values: 1x60}
      - {series: 'holdfast_ready{instance="n3", cluster="c"}', values: 1x60}
      - {series: 'holdfast_ready{instance="n4", cluster="c"}', values: 1x60}
    alert_rule_test:
      - {eval_time: 10m, alertname: HoldfastMajorityAtRisk, exp_alerts: []}

  - name: one node alone is not available, and that is no news
    interval: 15s
    input_series:
      - {series: 'up{job="holdfast", instance="n1", cluster="c"}', values: 1x60}
      - {series: 'holdfast_ready{instance="n1", cluster="c"}', values: 1x60}
    alert_rule_test:
      - {eval_time: 10m, alertname: HoldfastMajorityAtRisk, exp_alerts: []}

  - name: nobody knows a leader; an election takes less than the alert waits
    interval: 5s
    input_series:
      - {series: 'holdfast_raft_leader_known{instance="n1", cluster="c"}', values: '1x11 0x60'}
      - {series: 'holdfast_raft_leader_known{instance="n2", cluster="c"}', values: '1x11 0x60'}
    alert_rule_test:
      - {eval_time: 1m, alertname: HoldfastNoLeader, exp_alerts: []}
      - eval_time: 2m
        alertname: HoldfastNoLeader
        exp_alerts:
          - exp_labels: {severity: critical, cluster: c}
            exp_annotations:
              summary: No node of c knows a leader. Nothing is granted, renewed or released.
              runbook: docs/operations/runbook.md#holdfastnoleader

  - name: every node tells of the same expiries, and they are counted once
    interval: 15s
    input_series:
      - {series: 'holdfast_lease_expired_total{instance="n1", cluster="c"}', values: 0+1x60}
      - {series: 'holdfast_lease_expired_total{instance="n2", cluster="c"}', values: 0+1x60}
      - {series: 'holdfast_lease_expired_total{instance="n3", cluster="c"}', values: 0+1x60}
    alert_rule_test:
      - {eval_time: 14m, alertname: HoldfastLeasesExpire, exp_alerts: []}
    promql_expr_test:
      - expr: max by (cluster) (rate(holdfast_lease_expired_total[5m]))
        eval_time: 14m
        exp_samples: [{labels: '{cluster="c"}', value: 0.06666666666666667}]

  - name: a disk that needs half a second for a record
    interval: 15s
    input_series:
      - {series: 'holdfast_journal_fsync_duration_seconds_bucket{instance="n1", cluster="c", le="0.1"}', values: 0+1x80}
      - {series: 'holdfast_journal_fsync_duration_seconds_bucket{instance="n1", cluster="c", le="0.5"}', values: 0+100x80}
      - {series: 'holdfast_journal_fsync_duration_seconds_bucket{instance="n1", cluster="c", le="+Inf"}', values: 0+100x80}
    alert_rule_test:
      - eval_time: 15m
        alertname: HoldfastDiskSlow
        exp_alerts:
          - exp_labels: {severity: warning, instance: n1, cluster: c}
            exp_annotations:
              summary: The disk of n1 needs 496ms to make a record durable.
              runbook: docs/operations/runbook.md#holdfastdiskslow

  - name: a disk fills up, and a certificate has two weeks left
    interval: 1m
    input_series:
      - {series: 'holdfast_disk_free_bytes{instance="n1", cluster="c"}', values: 2e9-1e8x30}
      - {series: 'holdfast_certificate_not_after_seconds{instance="n1", cluster="c", use="raft_tls.certificate"}', values: 1210200x60}
    alert_rule_test:
      - {eval_time: 12m, alertname: HoldfastDiskNearlyFull, exp_alerts: []}
      - eval_time: 18m
        alertname: HoldfastDiskNearlyFull
        exp_alerts:
          - exp_labels: {severity: critical, instance: n1, cluster: c}
            exp_annotations:
              summary: "n1 has 190.7MiB left for its data; at 0 it stops."
              runbook: docs/operations/runbook.md#holdfastdisknearlyfull
      - {eval_time: 20m, alertname: HoldfastCertificateExpires, exp_alerts: []}
      - eval_time: 30m
        alertname: HoldfastCertificateExpires
        exp_alerts:
          - exp_labels: {severity: warning, instance: n1, cluster: c, use: raft_tls.certificate}
            exp_annotations:
              summary: "raft_tls.certificate of n1 expires in 13d 23h 40m 0s."
              runbook: docs/operations/runbook.md#holdfastcertificateexpires

  - name: limits warn from 80 percent with the command that raises them, and a full cache does not
    interval: 1m
    input_series:
      - {series: 'holdfast_limit_used{instance="n1", cluster="c", limit="done_max", kind="replicated"}', values: 40000000x9}
      - {series: 'holdfast_limit_max{instance="n1", cluster="c", limit="done_max", kind="replicated"}', values: 50000000x9}
      - {series: 'holdfast_limit_used{instance="n2", cluster="c", limit="done_max", kind="replicated"}', values: 39999999x9}
      - {series: 'holdfast_limit_max{instance="n2", cluster="c", limit="done_max", kind="replicated"}', values: 50000000x9}
      - {series: 'holdfast_limit_used{instance="n1", cluster="c", limit="quota.holds:2", kind="replicated"}', values: 50x9}
      - {series: 'holdfast_limit_max{instance="n1", cluster="c", limit="quota.holds:2", kind="replicated"}', values: 10x9}
      - {series: 'holdfast_limit_used{instance="n1", cluster="c", limit="sessions_max", kind="replicated"}', values: 79x9}
      - {series: 'holdfast_limit_max{instance="n1", cluster="c", limit="sessions_max", kind="replicated"}', values: 100x9}
      - {series: 'holdfast_limit_used{instance="n1", cluster="c", limit="previous_max", kind="cache"}', values: 100x9}
      - {series: 'holdfast_limit_max{instance="n1", cluster="c", limit="previous_max", kind="cache"}', values: 100x9}
      - {series: 'holdfast_limit_used{instance="n1", cluster="c", limit="watchers_max", kind="node"}', values: 900x9}
      - {series: 'holdfast_limit_max{instance="n1", cluster="c", limit="watchers_max", kind="node"}', values: 1000x9}
    alert_rule_test:
      - eval_time: 5m
        alertname: HoldfastLimitNearlyReached
        exp_alerts:
          - exp_labels: {severity: warning, cluster: c, limit: done_max}
            exp_annotations:
              summary: c uses 80 % or more of done_max.
              remedy: holdfast limits set done_max=100000000
              runbook: docs/operations/runbook.md#holdfastlimitnearlyreached
          - exp_labels: {severity: warning, cluster: c, limit: "quota.holds:2"}
            exp_annotations:
              summary: c uses 80 % or more of quota.holds:2.
              remedy: holdfast limits set quota.holds:2=100
              runbook: docs/operations/runbook.md#holdfastlimitnearlyreached
      - eval_time: 5m
        alertname: HoldfastNodeLimitNearlyReached
        exp_alerts:
          - exp_labels: {severity: warning, cluster: c, instance: n1, limit: watchers_max, kind: node}
            exp_annotations:
              summary: n1 uses 80 % or more of watchers_max.
              remedy: in cluster.yml, set watchers_max to 2000, then restart the nodes one at a time
              runbook: docs/operations/runbook.md#holdfastnodelimitnearlyreached

  - name: the history budget warns only where it ends the history before its age does, and a disk from 80 percent
    interval: 1m
    input_series:
      - {series: 'holdfast_history_max_bytes{instance="n1"}', values: 104857600x20}
      - {series: 'holdfast_history_bytes{instance="n1"}', values: 94371840x20}
      - {series: 'holdfast_history_needed_bytes{instance="n1"}', values: 209715200x20}
      - {series: 'holdfast_history_max_bytes{instance="n2"}', values: 104857600x20}
      - {series: 'holdfast_history_bytes{instance="n2"}', values: 94371840x20}
      - {series: 'holdfast_history_needed_bytes{instance="n2"}', values: 94371840x20}
      - {series: 'holdfast_disk_used_bytes{instance="n1"}', values: 80x20}
      - {series: 'holdfast_disk_free_bytes{instance="n1"}', values: 20x20}
      - {series: 'holdfast_disk_used_bytes{instance="n2"}', values: 79x20}
      - {series: 'holdfast_disk_free_bytes{instance="n2"}', values: 21x20}
    alert_rule_test:
      - eval_time: 18m
        alertname: HoldfastHistoryCutShort
        exp_alerts:
          - exp_labels: {severity: warning, instance: n1}
            exp_annotations:
              summary: n1 uses 80 % or more of its history budget, which will end its history before retention_days.
              remedy: in cluster.yml, set history.size_mib_max to at least 250 on a disk of twice that size, then restart the nodes one at a time
              runbook: docs/operations/runbook.md#holdfasthistorycutshort
      - eval_time: 18m
        alertname: HoldfastDiskFilling
        exp_alerts:
          - exp_labels: {severity: warning, instance: n1}
            exp_annotations:
              summary: The data disk of n1 is 80% full.
              remedy: free up disk space or enlarge the disk
              runbook: docs/operations/runbook.md#holdfastdiskfilling

  - name: pending keys that are checked in time raise no alert, although some are always due
    interval: 1m
    input_series:
      - {series: 'holdfast_closed_keys{instance="n1", cluster="c", by="pending"}', values: 5000x60}
      - {series: 'holdfast_closed_keys{instance="n1", cluster="c", by="in_doubt"}', values: 40x60}
      - {series: 'holdfast_oldest_doubt_age_seconds{instance="n1", cluster="c"}', values: 300x60}
    alert_rule_test:
      - {eval_time: 20m, alertname: HoldfastKeysInDoubt, exp_alerts: []}
      - {eval_time: 55m, alertname: HoldfastKeysInDoubt, exp_alerts: []}

  - name: repeated refusals for a snapshot backlog raise the alert, and a delay or one short refusal does not
    interval: 30s
    input_series:
      - {series: 'holdfast_throttle{instance="n1", state="refusing"}', values: 1 0 1 0 1 0 1 0 0x10}
      - {series: 'holdfast_throttle{instance="n2", state="delaying"}', values: 1x17}
      - {series: 'holdfast_throttle{instance="n3", state="paused"}', values: 0 0 0 0 1 0x12}
    alert_rule_test:
      - {eval_time: 1m, alertname: HoldfastThrottling, exp_alerts: []}
      - eval_time: 3m
        alertname: HoldfastThrottling
        exp_alerts:
          - exp_labels: {severity: critical, instance: n1, state: refusing}
            exp_annotations:
              summary: n1 is refusing, because snapshots are too far behind.
              runbook: docs/operations/runbook.md#holdfastthrottling
      - {eval_time: 6m, alertname: HoldfastThrottling, exp_alerts: []}

  - name: a forgotten doubt raises the alert after 15 minutes, until it is settled
    interval: 1m
    input_series:
      - {series: 'holdfast_closed_keys{instance="n1", cluster="c", by="in_doubt"}', values: 2x30 0x10}
      - {series: 'holdfast_oldest_doubt_age_seconds{instance="n1", cluster="c"}', values: 0+60x30 0x10}
    alert_rule_test:
      - {eval_time: 14m, alertname: HoldfastKeysInDoubt, exp_alerts: []}
      - eval_time: 16m
        alertname: HoldfastKeysInDoubt
        exp_alerts:
          - exp_labels: {severity: warning, cluster: c}
            exp_annotations:
              summary: 2 keys of c wait for somebody to decide what became of their work.
              runbook: docs/operations/runbook.md#holdfastkeysindoubt
      - {eval_time: 32m, alertname: HoldfastKeysInDoubt, exp_alerts: []}

  - name: a stopped reconciler raises the alert, and so do keys without one, but not a job that runs every five minutes
    interval: 1m
    input_series:
      - {series: 'holdfast_reconciler_age_seconds{instance="n1", cluster="stopped"}', values: 0+60x20}
      - {series: 'holdfast_keys_without_reconciler{instance="n1", cluster="stopped"}', values: 0x20}
      - {series: 'holdfast_keys_without_reconciler{instance="n1", cluster="never"}', values: 0x9 3x10}
      - {series: 'holdfast_reconciler_age_seconds{instance="n1", cluster="job"}', values: 300x20}
      - {series: 'holdfast_keys_without_reconciler{instance="n1", cluster="job"}', values: 0x20}
    alert_rule_test:
      - {eval_time: 14m, alertname: HoldfastReconcilerStopped, exp_alerts: []}
      - eval_time: 17m
        alertname: HoldfastReconcilerStopped
        exp_alerts:
          - exp_labels: {severity: warning, cluster: stopped}
            exp_annotations:
              summary: A reconciler of stopped has stopped, or keys wait for one that does not run.
              runbook: docs/operations/runbook.md#holdfastreconcilerstopped
          - exp_labels: {severity: warning, cluster: never}
            exp_annotations:
              summary: A reconciler of never has stopped, or keys wait for one that does not run.
              runbook: docs/operations/runbook.md#holdfastreconcilerstopped

  - name: an old backup raises the alert, and so does none at all, but not a daily one
    interval: 1m
    input_series:
      - {series: 'holdfast_backup_age_seconds{instance="n1", cluster="old"}', values: 90001+60x29 stale 92000+60x31 0x5}
      - {series: 'holdfast_backup_age_seconds{instance="n1", cluster="never"}', values: Inf _x3 Inf _x3 Inf _x3 Inf _x3 Inf _x3 Inf _x3 Inf _x3 Inf _x3 Inf _x3 Inf _x3 Inf _x3 Inf _x3 Inf _x3 Inf _x3 Inf _x3 Inf _x3 0x5}
      - {series: 'holdfast_backup_age_seconds{instance="n1", cluster="daily"}', values: 84000+60x70}
    alert_rule_test:
      - {eval_time: 59m, alertname: HoldfastBackupOverdue, exp_alerts: []}
      - eval_time: 61m
        alertname: HoldfastBackupOverdue
        exp_alerts:
          - exp_labels: {severity: warning, cluster: old}
            exp_annotations:
              summary: old has had no verified backup for over a day, or has never had one.
              runbook: docs/operations/runbook.md#holdfastbackupoverdue
          - exp_labels: {severity: warning, cluster: never}
            exp_annotations:
              summary: never has had no verified backup for over a day, or has never had one.
              runbook: docs/operations/runbook.md#holdfastbackupoverdue
      - {eval_time: 66m, alertname: HoldfastBackupOverdue, exp_alerts: []}

  - name: a replaced cluster alerts until an operator ends the block
    interval: 1m
    input_series:
      - {series: 'holdfast_replaced{instance="n1", cluster="c"}', values: 0x4 1x4 0x4}
      - {series: 'holdfast_replaced{instance="n2", cluster="c"}', values: 0x4 1x4 0x4}
    alert_rule_test:
      - {eval_time: 4m, alertname: HoldfastClusterReplaced, exp_alerts: []}
      - eval_time: 6m
        alertname: HoldfastClusterReplaced
        exp_alerts:
          - exp_labels: {severity: critical, cluster: c}
            exp_annotations:
              summary: c refuses once, payment and backups, because it may lack the records of an earlier cluster.
              runbook: docs/operations/runbook.md#holdfastclusterreplaced
      - {eval_time: 11m, alertname: HoldfastClusterReplaced, exp_alerts: []}

  - name: a new stray session alerts for 15 minutes, and a node that replays old ones does not
    interval: 1m
    input_series:
      - {series: 'holdfast_stray_sessions_total{instance="n1", cluster="c"}', values: 2x39 3x30}
      - {series: 'holdfast_stray_sessions_total{instance="n2", cluster="c"}', values: 2x19 0 2x18 3x30}
    alert_rule_test:
      - {eval_time: 22m, alertname: HoldfastStrayClient, exp_alerts: []}
      - {eval_time: 35m, alertname: HoldfastStrayClient, exp_alerts: []}
      - eval_time: 41m
        alertname: HoldfastStrayClient
        exp_alerts:
          - exp_labels: {severity: warning, cluster: c}
            exp_annotations:
              summary: A client of another cluster has connected to c, and its attempts are refused.
              runbook: docs/operations/runbook.md#holdfaststrayclient
      - {eval_time: 56m, alertname: HoldfastStrayClient, exp_alerts: []}
