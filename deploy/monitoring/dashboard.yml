# The panels from which make_dashboard.py generates dashboard.json. They are laid out in the order of this list.
# $C stands for cluster=~"$cluster", and $I for [$__rate_interval]. Every node reports the same lock counters, so they are aggregated
# with max. Each node counts its own requests, so request counters are summed.
rows:
  - title: Is it up?
    panels:
      - title: Nodes that serve
        unit: none
        text: 'Below a majority nothing is granted.'
        queries:
          - {legend: 'ready', expr: 'sum(holdfast_ready{$C})'}
          - {legend: 'answering', expr: 'count(holdfast_ready{$C})'}
      - title: Leader
        unit: none
        text: '1 on the leader. Two at once, for more than a moment: somebody is cut off and has not noticed.'
        queries:
          - {legend: '{{instance}}', expr: 'holdfast_raft_leader{$C}'}
      - title: Leader changes
        unit: none
        text: 'Each costs the callers an election, some 500 ms.'
        queries:
          - {legend: 'in 15 minutes', expr: 'max(increase(holdfast_raft_leader_changes_total{$C}[15m]))'}
          - {legend: 'term', expr: 'max(holdfast_raft_term{$C})'}
      - title: Peers
        unit: none
        text: 'Connections that are missing. Without a majority of them a node can neither lead nor follow.'
        queries:
          - {legend: '{{instance}}', expr: 'holdfast_raft_peers{$C} - holdfast_raft_peers_connected{$C}'}
      - title: Format level
        unit: none
        text: 'Of the log, and the highest that each node knows: between two releases it rises when all know the next.'
        queries:
          - {legend: 'of the log', expr: 'max(holdfast_format_level{$C})'}
          - {legend: '{{instance}} knows', expr: 'holdfast_format_level_max{$C}'}
      - title: Certificates
        unit: s
        text: 'Until the first one ends, by the setting that names it.'
        queries:
          - {legend: '{{use}}', expr: 'min by (use) (holdfast_certificate_not_after_seconds{$C}) - time()'}
  - title: Locks
    panels:
      - title: Grants and ends
        unit: ops
        text: 'Expired: a holder died, or stood still for longer than its lease.'
        queries:
          - {legend: 'granted', expr: 'max(rate(holdfast_grants_total{$C}$I))'}
          - {legend: 'released', expr: 'max(rate(holdfast_releases_total{$C}$I))'}
          - {legend: 'expired', expr: 'max(rate(holdfast_lease_expired_total{$C}$I))'}
          - {legend: 'sessions expired', expr: 'max(rate(holdfast_sessions_expired_total{$C}$I))'}
          - {legend: 'timed out', expr: 'max(rate(holdfast_wait_timeouts_total{$C}$I))'}
          - {legend: 'forced', expr: 'max(rate(holdfast_forced_total{$C}$I))'}
          - {legend: 'deadlocks refused', expr: 'max(rate(holdfast_deadlocks_total{$C}$I))'}
      - title: Held, waiting, sessions
        unit: none
        text: 'The same on every node, as the log has it.'
        queries:
          - {legend: 'held', expr: 'max(holdfast_locks_held{$C})'}
          - {legend: 'waiting', expr: 'max(holdfast_waiters{$C})'}
          - {legend: 'sessions', expr: 'max(holdfast_sessions{$C})'}
          - {legend: 'Redis keys', expr: 'max(holdfast_redis_keys{$C})'}
      - title: Keys that are closed
        unit: none
        text: 'In doubt: the outcome is unknown or overdue. Pending: the provider will decide. Done: remembered results.'
        queries:
          - {legend: '{{by}}', expr: 'max by (by) (holdfast_closed_keys{$C})'}
          - {legend: 'without a reconciler', expr: 'max(holdfast_keys_without_reconciler{$C})'}
          - {legend: 'with a checkpoint', expr: 'max(holdfast_checkpoints{$C})'}
      - title: Oldest doubt
        unit: s
        text: 'Since its first attempt, or since a pending key was due. If it keeps growing, check that `holdfast reconcile` runs.'
        queries:
          - {legend: 'age', expr: 'max(holdfast_oldest_doubt_age_seconds{$C})'}
      - title: Last pass of a reconciler
        unit: s
        text: 'For the key template that has waited longest. `holdfast doctor` names it.'
        queries:
          - {legend: 'age', expr: 'max(holdfast_reconciler_age_seconds{$C})'}
      - title: Last backup
        unit: s
        text: 'Since a backup was last verified and delivered. Infinite if there has been none.'
        queries:
          - {legend: 'age', expr: 'min(holdfast_backup_age_seconds{$C})'}
      - title: Verification period
        unit: s
        text: 'The cluster is new or may have lost records; `holdfast verification` says which, and when to end the period.'
        queries:
          - {legend: 'remaining', expr: 'max(holdfast_verification_remaining_seconds{$C})'}
      - title: Clients of another cluster
        unit: short
        text: 'A replaced cluster refuses the attempts of all workers. A stray client is refused alone.'
        queries:
          - {legend: 'replaced', expr: 'max(holdfast_replaced{$C})'}
          - {legend: 'stray sessions so far', expr: 'max(holdfast_stray_sessions_total{$C})'}
  - title: Capacity
    panels:
      - title: Replicated limits and quotas
        unit: percentunit
        text: 'The share in use. From 80 %, raise the limit with `holdfast limits set`.'
        queries:
          - {legend: '{{limit}}', expr: 'max by (limit) (holdfast_limit_used{$C, kind="replicated"} / holdfast_limit_max{$C})'}
      - title: Limits of each node
        unit: percentunit
        text: 'The share in use on the busiest node.'
        queries:
          - {legend: '{{limit}}', expr: 'max by (limit) (holdfast_limit_used{$C, kind="node"} / holdfast_limit_max{$C})'}
      - title: Disk in use
        unit: percentunit
        text: 'The file system of the data directory.'
        queries:
          - {legend: '{{instance}}', expr: 'holdfast_disk_used_bytes{$C} / (holdfast_disk_used_bytes{$C} + holdfast_disk_free_bytes{$C})'}
      - title: Store
        unit: bytes
        text: 'Done records, unclean ends and the history.'
        queries:
          - {legend: '{{instance}}', expr: 'holdfast_store_bytes{$C}'}
      - title: History
        unit: bytes
        text: 'If the retention time needs more than the budget, the oldest events are deleted early.'
        queries:
          - {legend: 'on disk', expr: 'max(holdfast_history_bytes{$C})'}
          - {legend: 'needed for the retention time', expr: 'max(holdfast_history_needed_bytes{$C})'}
          - {legend: 'budget', expr: 'min(holdfast_history_max_bytes{$C})'}
      - title: Damage in the history
        unit: none
        text: 'Another node may have the events of a gap.'
        queries:
          - {legend: '{{instance}}: awaits a salvage', expr: 'holdfast_history_damaged{$C}'}
          - {legend: '{{instance}}: gaps', expr: 'holdfast_history_gaps{$C}'}
  - title: Callers
    panels:
      - title: Time to a grant
        unit: s
        text: 'Waiting for other holders included.'
        queries:
          - {legend: 'median', expr: 'histogram_quantile(0.5, sum by (le) (rate(holdfast_acquire_wait_seconds_bucket{$C, outcome="granted"}$I)))'}
          - {legend: '99 %', expr: 'histogram_quantile(0.99, sum by (le) (rate(holdfast_acquire_wait_seconds_bucket{$C, outcome="granted"}$I)))'}
      - title: Requests
        unit: reqps
        text: 'By call.'
        queries:
          - {legend: '{{route}}', expr: 'sum by (route) (rate(holdfast_http_request_duration_seconds_count{$C}$I))'}
      - title: Time of a renewal
        unit: s
        text: 'Clients renew at a third of their TTL. Seconds here are leases about to end.'
        queries:
          - {legend: 'median', expr: 'histogram_quantile(0.5, sum by (le) (rate(holdfast_http_request_duration_seconds_bucket{$C, route="/v1/sessions/renew"}$I)))'}
          - {legend: '99 %', expr: 'histogram_quantile(0.99, sum by (le) (rate(holdfast_http_request_duration_seconds_bucket{$C, route="/v1/sessions/renew"}$I)))'}
      - title: Refused
        unit: reqps
        text: '`held` and `wait_timeout` are the service doing its work; `no_leader`, `overloaded` and `unknown_outcome` are not.'
        queries:
          - {legend: '{{reason}}', expr: 'sum by (reason) (rate(holdfast_rejected_total{$C}$I))'}
      - title: Limits reached
        unit: reqps
        text: 'By the limit''s or quota''s name.'
        queries:
          - {legend: '{{limit}}', expr: 'sum by (limit) (rate(holdfast_limit_reached_total{$C}$I))'}
      - title: Connections
        unit: none
        text: 'Clients of the library have one each, a stream. Ended: by this node, for the limit that was reached.'
        queries:
          - {legend: 'open', expr: 'sum(holdfast_http_connections{$C})'}
          - {legend: 'streams', expr: 'sum(holdfast_streams{$C})'}
          - {legend: 'ended a second: {{reason}}', expr: 'sum by (reason) (rate(holdfast_http_connections_ended_total{$C}$I))'}
      - title: Watchers
        unit: none
        text: 'Streams of events.'
        queries:
          - {legend: 'open', expr: 'sum(holdfast_watchers{$C})'}
          - {legend: 'ended a second: {{reason}}', expr: 'sum by (reason) (rate(holdfast_watches_ended_total{$C}$I))'}
  - title: The log and its disk
    panels:
      - title: fdatasync, 99 %
        unit: s
        text: 'A grant waits for the disks of a majority.'
        queries:
          - {legend: '{{instance}}', expr: 'histogram_quantile(0.99, sum by (instance, le) (rate(holdfast_journal_fsync_duration_seconds_bucket{$C}$I)))'}
      - title: Slow disks and election timeouts
        unit: s
        text: 'Election timeouts back off while disks are slow.'
        queries:
          - {legend: 'slow sync {{instance}}', expr: 'holdfast_journal_slow_sync_seconds{$C}'}
          - {legend: 'election timeout {{instance}}', expr: 'holdfast_raft_election_timeout_seconds{$C}'}
      - title: Transfers from a slow disk
        unit: none
        text: 'How often a leader handed over to a node with a faster disk.'
        queries:
          - {legend: '{{instance}}', expr: 'increase(holdfast_raft_slow_disk_transfers_total{$C}[15m])'}
      - title: Applying an entry, 99 %
        unit: s
        text: 'The machine alone.'
        queries:
          - {legend: '{{instance}}', expr: 'histogram_quantile(0.99, sum by (instance, le) (rate(holdfast_apply_duration_seconds_bucket{$C}$I)))'}
      - title: Committed and not applied
        unit: none
        text: 'Entries that a node is behind.'
        queries:
          - {legend: '{{instance}}', expr: 'holdfast_raft_commit_lag_entries{$C}'}
      - title: Journal
        unit: bytes
        text: 'Cut at each snapshot.'
        queries:
          - {legend: '{{instance}}', expr: 'holdfast_journal_bytes{$C}'}
          - {legend: '{{instance}}: snapshot', expr: 'holdfast_snapshot_bytes{$C}'}
      - title: Snapshots
        unit: none
        text: 'In the last hour.'
        queries:
          - {legend: '{{instance}}: {{outcome}}', expr: 'increase(holdfast_snapshots_total{$C}[1h])'}
          - {legend: '{{instance}}: installed', expr: 'increase(holdfast_snapshots_installed_total{$C}[1h])'}
          - {legend: '{{instance}}: sent', expr: 'increase(holdfast_snapshots_sent_total{$C}[1h])'}
      - title: Damage and repairs
        unit: none
        text: 'Counts are of the last day.'
        queries:
          - {legend: '{{instance}}: damaged now', expr: 'holdfast_store_damaged{$C}'}
          - {legend: '{{instance}}: peers that differ', expr: 'holdfast_differing_peers{$C}'}
          - {legend: '{{instance}}: repairs', expr: 'increase(holdfast_store_repairs_total{$C}[1d])'}
          - {legend: '{{instance}}: damaged files', expr: 'increase(holdfast_scrub_damaged_files_total{$C}[1d])'}
          - {legend: '{{instance}}: scrubs', expr: 'increase(holdfast_scrub_passes_total{$C}[1d])'}
      - title: Time since the last scrub
        unit: s
        text: 'A scrub verifies every file of the store.'
        queries:
          - {legend: '{{instance}}', expr: 'holdfast_scrub_age_seconds{$C}'}
      - title: Snapshot backlog
        unit: bytes
        text: 'Memory that snapshots have yet to free. By default, new work is delayed from 96 MiB and refused at 128 MiB.'
        queries:
          - {legend: '{{instance}}', expr: 'holdfast_snapshot_backlog_bytes{$C}'}
      - title: Throttling
        unit: none
        text: 'The state, the delay in seconds, and the operations a second that a snapshot backlog holds back.'
        queries:
          - {legend: '{{instance}}: {{state}}', expr: 'holdfast_throttle{$C} > 0'}
          - {legend: '{{instance}}: delay', expr: 'holdfast_throttle_delay_seconds{$C}'}
          - {legend: '{{instance}}: {{action}}', expr: 'rate(holdfast_throttled_total{$C}$I)'}
      - title: Time of a snapshot
        unit: s
        text: 'Another process does the work.'
        queries:
          - {legend: '{{instance}}', expr: 'histogram_quantile(0.99, sum by (instance, le) (rate(holdfast_snapshot_duration_seconds_bucket{$C}$I)))'}
  - title: Processes
    panels:
      - title: CPU
        unit: percentunit
        text: 'One is all that a node can use: it has one thread.'
        queries:
          - {legend: '{{instance}}', expr: 'rate(process_cpu_seconds_total{$C}$I)'}
      - title: Held up
        unit: none
        text: 'How often a node stood still for half an election time: its processor is not its own.'
        queries:
          - {legend: '{{instance}}', expr: 'increase(holdfast_loop_stalls_total{$C}[15m])'}
      - title: Free on the disk
        unit: bytes
        text: 'A full disk stops the node.'
        queries:
          - {legend: '{{instance}}', expr: 'holdfast_disk_free_bytes{$C}'}
      - title: Memory
        unit: bytes
        text: 'About 1 KiB for each held lock.'
        queries:
          - {legend: '{{instance}}', expr: 'process_resident_memory_bytes{$C}'}
      - title: Dropped log lines
        unit: none
        text: 'The log collector does not keep up. Audit lines and errors count as important.'
        queries:
          - {legend: '{{instance}} {{kind}}', expr: 'increase(holdfast_log_lines_dropped_total{$C}[15m])'}
      - title: Frames of peers refused
        unit: ops
        text: 'Another secret, another certificate, or noise.'
        queries:
          - {legend: '{{instance}}: {{reason}}', expr: 'sum by (instance, reason) (rate(holdfast_raft_frames_rejected_total{$C}$I))'}
      - title: Raft connections timed out
        unit: ops
        text: 'The network, or a stalled peer.'
        queries:
          - {legend: '{{instance}}: {{reason}}', expr: 'sum by (instance, reason) (rate(holdfast_raft_connection_timeouts_total{$C}$I))'}
      - title: Raft messages ignored
        unit: ops
        text: 'Normal around an election, and after a peer was cut off.'
        queries:
          - {legend: '{{instance}}: {{reason}}', expr: 'sum by (instance, reason) (rate(holdfast_raft_messages_dropped_total{$C}$I))'}
