# promtool test rules alerts_test.yml: stories, in points a minute apart, and the alerts that must or must not come of them.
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
