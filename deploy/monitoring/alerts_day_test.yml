# promtool test rules alerts_day_test.yml: the cases that last a day, which are evaluated less often to keep them quick.
rule_files: [alerts.yml]
evaluation_interval: 10m
tests:
  - name: a damaged history alerts until an hour after its salvage, and a new gap for a day
    interval: 1m
    input_series:
      - {series: 'holdfast_history_damaged{instance="n1", cluster="c"}', values: 0x4 1x1 0x1600}
      - {series: 'holdfast_history_gaps{instance="n1", cluster="c"}', values: 1x100 2x1500}
    alert_rule_test:
      - {eval_time: 4m, alertname: HoldfastHistoryDamaged, exp_alerts: []}
      - eval_time: 30m
        alertname: HoldfastHistoryDamaged
        exp_alerts: &history
          - exp_labels: {severity: warning, instance: n1, cluster: c}
            exp_annotations:
              summary: n1 has found damage in its history.
              runbook: docs/operations/runbook.md#holdfasthistorydamaged
      - {eval_time: 70m, alertname: HoldfastHistoryDamaged, exp_alerts: []}
      - {eval_time: 20h, alertname: HoldfastHistoryDamaged, exp_alerts: *history}
      - {eval_time: 26h, alertname: HoldfastHistoryDamaged, exp_alerts: []}
