rule_files: [alerts.yml]
evaluation_interval: 1m

tests:
  - name: quorum is lost only when no member has a leader
    interval: 1m
    input_series:
      - {series: 'trellis_raft_has_leader{instance="a"}', values: 0 0 0 0 0}
      - {series: 'trellis_raft_has_leader{instance="b"}', values: 1 1 1 0 0}
    alert_rule_test:
      - {eval_time: 2m, alertname: TrellisNoQuorum, exp_alerts: []}
      - eval_time: 4m
        alertname: TrellisNoQuorum
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: The control plane has no quorum. Pods keep running, but nothing can be changed or replaced.

  - name: stalled commits are noticed across changes of leader, and a single stall is not
    interval: 1m
    input_series:
      - {series: 'trellis_raft_commit_stalled_seconds{instance="a"}', values: 4 0 0 0 0 9 0 9 0 9}
      - {series: 'trellis_raft_commit_stalled_seconds{instance="b"}', values: 0 0 0 0 0 0 9 0 9 0}
    alert_rule_test:
      - {eval_time: 3m, alertname: TrellisCommitsStalled, exp_alerts: []}
      - eval_time: 9m
        alertname: TrellisCommitsStalled
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: Writes wait and do not commit; trellis cluster status --check says why.

  - name: a node's alert survives a change of leader
    interval: 1m
    input_series:
      - {series: 'trellis_node_ready{instance="a",node="n4"}', values: 1 0 stale}
      - {series: 'trellis_node_ready{instance="b",node="n4"}', values: _ _ 0 0}
      - {series: 'trellis_node_ready{instance="b",node="n5"}', values: _ _ 1 1}
    alert_rule_test:
      - {eval_time: 2m, alertname: TrellisNodeNotReady, exp_alerts: []}
      - eval_time: 3m
        alertname: TrellisNodeNotReady
        exp_alerts:
          - exp_labels: {severity: warning, node: n4}
            exp_annotations: {summary: Node n4 is not Ready.}

  - name: a backup is too old only while backups are scheduled
    interval: 5m
    input_series:
      - {series: 'trellis_backup_last_success_timestamp_seconds{instance="a"}', values: 60+0x340}
      - {series: 'trellis_backup_scheduled{instance="a"}', values: 1+0x329 0+0x10}
    alert_rule_test:
      - {eval_time: 25h, alertname: TrellisBackupTooOld, exp_alerts: []}
      - eval_time: 27h
        alertname: TrellisBackupTooOld
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations: {summary: No scheduled backup has succeeded for 26 hours.}
      - {eval_time: 28h, alertname: TrellisBackupTooOld, exp_alerts: []}
