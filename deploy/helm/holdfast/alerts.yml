# Alerts for a Holdfast cluster. The nodes are scraped as job "holdfast", and each target has a label `cluster` (any value; without it
# all nodes count as one cluster). docs/operations/runbook.md has a section for each alert; promtool tests them with alerts_test.yml.
#
# Lock counters (grants, expiries, holds) are replicated, so every node reports the same value. Aggregate them with max, never with sum.
groups:
  - name: holdfast-availability
    rules:
      - alert: HoldfastNoLeader
        # Check each node's `up`, and whether HoldfastPeersRefused or HoldfastPeersTimeOut fires.
        expr: max by (cluster) (holdfast_raft_leader_known) == 0
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: No node of {{ $labels.cluster }} knows a leader. Nothing is granted, renewed or released.
          runbook: docs/operations/runbook.md#holdfastnoleader
      - alert: HoldfastNodeDown
        expr: up{job="holdfast"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not answer."
          runbook: docs/operations/runbook.md#holdfastnodedown
      - alert: HoldfastMajorityAtRisk
        # Fires if the loss of one more node would stop the cluster. A single-node cluster is always in that state, so it is excluded.
        expr: >-
          sum by (cluster) (holdfast_ready)
          <= floor(count by (cluster) (up{job="holdfast"}) / 2) + 1
          and count by (cluster) (up{job="holdfast"}) > 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} nodes of {{ $labels.cluster }} serve: one more lost, and nothing is granted."
          runbook: docs/operations/runbook.md#holdfastmajorityatrisk
      - alert: HoldfastNodeNotReady
        expr: holdfast_ready == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} runs and takes no callers."
          runbook: docs/operations/runbook.md#holdfastnodenotready
      - alert: HoldfastTwoLeaders
        expr: sum by (cluster) (holdfast_raft_leader) > 1
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} nodes of {{ $labels.cluster }} take themselves for the leader."
          runbook: docs/operations/runbook.md#holdfasttwoleaders
      - alert: HoldfastLeaderChanges
        expr: max by (cluster) (increase(holdfast_raft_leader_changes_total[15m])) > 4
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.cluster }} has changed its leader {{ $value | humanize }} times in a quarter of an hour."
          runbook: docs/operations/runbook.md#holdfastleaderchanges
      - alert: HoldfastVersionsDiffer
        expr: count by (cluster) (count by (cluster, version) (holdfast_build_info)) > 1
        for: 2h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.cluster }} runs {{ $value }} versions: an upgrade was left half done."
          runbook: docs/operations/runbook.md#holdfastversionsdiffer

  - name: holdfast-callers
    rules:
      - alert: HoldfastRefusing
        expr: sum by (cluster, reason) (rate(holdfast_rejected_total{reason=~"no_leader|overloaded"}[2m])) > 0.5
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.cluster }} turns callers away: {{ $labels.reason }}, {{ $value | humanize }} a second."
          runbook: docs/operations/runbook.md#holdfastrefusing
      - alert: HoldfastUnknownOutcomes
        # Compare with holdfast_raft_leader_changes_total, because each change of leader causes a few.
        expr: sum by (cluster) (rate(holdfast_rejected_total{reason="unknown_outcome"}[5m])) > 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Callers of {{ $labels.cluster }} do not learn what became of their requests.
          runbook: docs/operations/runbook.md#holdfastunknownoutcomes
      - alert: HoldfastInternalErrors
        expr: sum by (cluster, instance) (increase(holdfast_rejected_total{reason="internal"}[15m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has answered a request with an internal error; its log says where."
          runbook: docs/operations/runbook.md#holdfastinternalerrors
      - alert: HoldfastRenewalsSlow
        # A client renews after a third of its TTL, which is ten seconds by default. So renewals that take seconds put leases at risk.
        expr: >-
          histogram_quantile(0.99, sum by (cluster, le)
          (rate(holdfast_http_request_duration_seconds_bucket{route="/v1/sessions/renew"}[5m]))) > 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: One renewal of a hundred takes {{ $value | humanizeDuration }} in {{ $labels.cluster }}.
          runbook: docs/operations/runbook.md#holdfastrenewalsslow
      - alert: HoldfastLeasesExpire
        expr: max by (cluster) (rate(holdfast_lease_expired_total[5m])) > 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanize }} holds a second of {{ $labels.cluster }} end because nobody renews them."
          runbook: docs/operations/runbook.md#holdfastleasesexpire
      - alert: HoldfastLimitReached
        expr: sum by (cluster, limit) (rate(holdfast_limit_reached_total[5m])) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.cluster }} refuses requests for its limit {{ $labels.limit }}."
          runbook: docs/operations/runbook.md#holdfastlimitreached
      - alert: HoldfastClusterReplaced
        expr: max by (cluster) (holdfast_replaced) == 1
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.cluster }} refuses once, payment and backups, because it may lack the records of an earlier cluster."
          runbook: docs/operations/runbook.md#holdfastclusterreplaced
      - alert: HoldfastStrayClient
        # The counter is replicated, so it rises while a node replays its journal. `increase` would report that as new events.
        expr: >-
          max by (cluster) (holdfast_stray_sessions_total)
          > max by (cluster) (max_over_time(holdfast_stray_sessions_total[15m] offset 15m))
        labels: {severity: warning}
        annotations:
          summary: A client of another cluster has connected to {{ $labels.cluster }}, and its attempts are refused.
          runbook: docs/operations/runbook.md#holdfaststrayclient
      - alert: HoldfastKeysInDoubt
        # Alert on the age of the oldest key in doubt, because a busy cluster always has a few recent ones.
        expr: >-
          max by (cluster) (holdfast_closed_keys{by="in_doubt"}) > 0
          and max by (cluster) (holdfast_oldest_doubt_age_seconds) >= 840
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} keys of {{ $labels.cluster }} wait for somebody to decide what became of their work."
          runbook: docs/operations/runbook.md#holdfastkeysindoubt
      - alert: HoldfastReconcilerStopped
        expr: max by (cluster) (holdfast_reconciler_age_seconds) > 600 or max by (cluster) (holdfast_keys_without_reconciler) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A reconciler of {{ $labels.cluster }} has stopped, or keys wait for one that does not run.
          runbook: docs/operations/runbook.md#holdfastreconcilerstopped
      - alert: HoldfastBackupOverdue
        # `last_over_time` keeps the value during an election, when no node reports the age of the last backup.
        expr: min by (cluster) (last_over_time(holdfast_backup_age_seconds[5m])) > 25 * 3600
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.cluster }} has had no verified backup for over a day, or has never had one."
          runbook: docs/operations/runbook.md#holdfastbackupoverdue
      - alert: HoldfastDeadlocks
        expr: max by (cluster) (increase(holdfast_deadlocks_total[1h])) > 0
        labels: {severity: warning}
        annotations:
          summary: Programs of {{ $labels.cluster }} take the same keys in different orders; the cluster has refused to let them deadlock.
          runbook: docs/operations/runbook.md#holdfastdeadlocks

  - name: holdfast-capacity
    rules:
      - alert: HoldfastLimitNearlyReached
        # The alert's value is a suggested new limit: twice the present limit, or twice the usage if that is higher.
        expr: >-
          2 * (
            max by (cluster, limit) (holdfast_limit_used{kind="replicated"} > holdfast_limit_max)
            or max by (cluster, limit) (holdfast_limit_max{kind="replicated"})
          )
          and max by (cluster, limit) (holdfast_limit_used{kind="replicated"} / holdfast_limit_max) >= 0.8
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.cluster }} uses 80 % or more of {{ $labels.limit }}."
          remedy: holdfast limits set {{ $labels.limit }}={{ $value | printf "%.0f" }}
          runbook: docs/operations/runbook.md#holdfastlimitnearlyreached
      - alert: HoldfastNodeLimitNearlyReached
        # The alert's value is a suggested new limit.
        expr: 2 * holdfast_limit_max{kind="node"} and holdfast_limit_used{kind="node"} / holdfast_limit_max >= 0.8
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} uses 80 % or more of {{ $labels.limit }}."
          remedy: >-
            in cluster.yml, set {{ $labels.limit }} to {{ $value | printf "%.0f" }}, then
            {{ if match "^quota" $labels.limit }}run: holdfast reload{{ else }}restart the nodes one at a time{{ end }}
          runbook: docs/operations/runbook.md#holdfastnodelimitnearlyreached
      - alert: HoldfastHistoryCutShort
        # The alert's value is a suggested history budget in MiB, which the full retention time would fill to 80 %.
        expr: >-
          ceil(holdfast_history_needed_bytes / 0.8 / 1048576)
          and holdfast_history_bytes / holdfast_history_max_bytes >= 0.8
          and holdfast_history_needed_bytes > holdfast_history_max_bytes
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} uses 80 % or more of its history budget, which will end its history before retention_days."
          remedy: >-
            in cluster.yml, set history.size_mib_max to at least {{ $value | printf "%.0f" }} on a disk of twice that size,
            then restart the nodes one at a time
          runbook: docs/operations/runbook.md#holdfasthistorycutshort
      - alert: HoldfastDiskFilling
        # holdfast_store_bytes, which includes holdfast_history_bytes, and holdfast_journal_bytes show what takes the space.
        expr: holdfast_disk_used_bytes / (holdfast_disk_used_bytes + holdfast_disk_free_bytes) >= 0.8
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The data disk of {{ $labels.instance }} is {{ $value | humanizePercentage }} full.
          remedy: free up disk space or enlarge the disk
          runbook: docs/operations/runbook.md#holdfastdiskfilling

  - name: holdfast-machines
    rules:
      - alert: HoldfastDiskSlow
        expr: >-
          histogram_quantile(0.99, sum by (cluster, instance, le)
          (rate(holdfast_journal_fsync_duration_seconds_bucket[5m]))) > 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The disk of {{ $labels.instance }} needs {{ $value | humanizeDuration }} to make a record durable.
          runbook: docs/operations/runbook.md#holdfastdiskslow
      - alert: HoldfastApplyLag
        # holdfast_apply_duration_seconds and the CPU show whether the machine is too slow.
        expr: holdfast_raft_commit_lag_entries > 1000
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is {{ $value }} entries behind what is committed."
          runbook: docs/operations/runbook.md#holdfastapplylag
      - alert: HoldfastSnapshotsFail
        expr: increase(holdfast_snapshots_total{outcome="failed"}[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot take a snapshot; its journal grows."
          runbook: docs/operations/runbook.md#holdfastsnapshotsfail
      - alert: HoldfastReplicasDiffer
        expr: holdfast_differing_peers > 0
        labels: {severity: critical}
        annotations:
          summary: "The lock table of {{ $labels.instance }} differs from that of another node."
          runbook: docs/operations/runbook.md#holdfastreplicasdiffer
      - alert: HoldfastStoreDamaged
        expr: >-
          holdfast_store_damaged == 1
          or increase(holdfast_store_repairs_total[1h]) > 0
          or increase(holdfast_scrub_damaged_files_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has found damage in its store."
          runbook: docs/operations/runbook.md#holdfaststoredamaged
      - alert: HoldfastHistoryDamaged
        # A gap in the history remains for the whole retention time, so only a new gap fires the alert.
        expr: >-
          max_over_time(holdfast_history_damaged[1h]) == 1
          or holdfast_history_gaps > min_over_time(holdfast_history_gaps[1d])
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has found damage in its history."
          runbook: docs/operations/runbook.md#holdfasthistorydamaged
      - alert: HoldfastScrubOverdue
        expr: holdfast_scrub_age_seconds > 86400
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has not verified its store for a day."
          runbook: docs/operations/runbook.md#holdfastscruboverdue
      - alert: HoldfastThrottling
        expr: max_over_time(holdfast_throttle{state=~"refusing|paused"}[1m]) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} is {{ $labels.state }}, because snapshots are too far behind."
          runbook: docs/operations/runbook.md#holdfastthrottling
      - alert: HoldfastJournalGrows
        # holdfast_snapshots_total, by outcome, shows whether snapshots fail.
        expr: holdfast_journal_bytes > 1e9
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The journal of {{ $labels.instance }} has {{ $value | humanize1024 }}B; a restart replays it.
          runbook: docs/operations/runbook.md#holdfastjournalgrows
      - alert: HoldfastPeersRefused
        expr: sum by (cluster, instance, reason) (increase(holdfast_raft_frames_rejected_total[15m])) > 10
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} refuses what comes to its Raft port: {{ $labels.reason }}."
          runbook: docs/operations/runbook.md#holdfastpeersrefused
      - alert: HoldfastPeersTimeOut
        # Nobody is refused. `leader_regained` in a follower's log shows that it was cut off without an election.
        expr: sum by (cluster, instance) (increase(holdfast_raft_connection_timeouts_total[15m])) > 10
        labels: {severity: warning}
        annotations:
          summary: The Raft connections of {{ $labels.instance }} keep timing out.
          runbook: docs/operations/runbook.md#holdfastpeerstimeout
      - alert: HoldfastDiskNearlyFull
        # At the default limits, the journal and two snapshots need about 0.5 GB.
        expr: holdfast_disk_free_bytes < 1e9
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has {{ $value | humanize1024 }}B left for its data; at 0 it stops."
          runbook: docs/operations/runbook.md#holdfastdisknearlyfull
      - alert: HoldfastCertificateExpires
        expr: holdfast_certificate_not_after_seconds - time() < 14 * 86400
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.use }} of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}."
          runbook: docs/operations/runbook.md#holdfastcertificateexpires
      - alert: HoldfastFilesNearTheLimit
        # holdfast_watchers, holdfast_waiters and the number of clients show what uses the descriptors.
        expr: process_open_fds{job="holdfast"} / process_max_fds{job="holdfast"} > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has {{ $value | humanizePercentage }} of its files open; every caller is one."
          runbook: docs/operations/runbook.md#holdfastfilesnearthelimit
