# Alert rules for one Trellis cluster. Test changes with `promtool test rules alerts-test.yml`.
groups:
  - name: trellis-daemons
    rules:
      - alert: TrellisDaemonDown
        expr: up{job=~"trellis-.+"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} on {{ $labels.instance }} does not answer."
      - alert: TrellisDaemonNotReady
        expr: trellis_ready == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} on {{ $labels.instance }} is not ready; its /readyz says why."
      - alert: TrellisCertificateExpiring
        expr: trellis_certificate_expiry_timestamp_seconds - time() < 7 * 86400
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "The certificate of {{ $labels.job }} on {{ $labels.instance }} has not been renewed and expires within a week."

  - name: trellis-control-plane
    rules:
      - alert: TrellisNoQuorum
        expr: max(trellis_raft_has_leader) == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "The control plane has no quorum. Pods keep running, but nothing can be changed or replaced."
      - alert: TrellisCommitsStalled
        # A leader that cannot commit gives way, so the gauge starts again on another member.
        expr: max(max_over_time(trellis_raft_commit_stalled_seconds[2m])) > 3
        for: 3m
        labels: {severity: critical}
        annotations:
          summary: "Writes wait and do not commit; trellis cluster status --check says why."
      - alert: TrellisSlowSyncs
        expr: histogram_quantile(0.9, rate(trellis_raft_sync_duration_seconds_bucket[5m])) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The disk of the member on {{ $labels.instance }} often takes over 500 ms to sync the log."
      - alert: TrellisMemberDown
        expr: max by (member) (trellis_raft_member_up) == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Member {{ $labels.member }} does not answer the leader."
      - alert: TrellisMemberDiskFull
        expr: trellis_raft_disk_full == 1
        labels: {severity: critical}
        annotations:
          summary: "The member on {{ $labels.instance }} refuses writes because its disk is full."
      - alert: TrellisFrequentElections
        expr: max(delta(trellis_raft_term[15m])) > 4
        labels: {severity: warning}
        annotations:
          summary: "The control plane held more than 4 elections in 15 minutes."
      - alert: TrellisSlowWrites
        expr: histogram_quantile(0.99, sum by (le) (rate(trellis_write_duration_seconds_bucket[5m]))) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "More than 1% of writes take over 500 ms; check the members' disks and network."
      - alert: TrellisBackupFailed
        expr: max(trellis_backup_failed) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The last scheduled backup failed; trellis cluster backup-status says why."
      # For a daily schedule.
      - alert: TrellisBackupTooOld
        expr: time() - max(trellis_backup_last_success_timestamp_seconds > 0) > 26 * 3600 and max(trellis_backup_scheduled) == 1
        labels: {severity: critical}
        annotations:
          summary: "No scheduled backup has succeeded for 26 hours."

  - name: trellis-nodes
    rules:
      - alert: TrellisNodeNotReady
        expr: max by (node) (trellis_node_ready) == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.node }} is not Ready."
      - alert: TrellisNodesFlapping
        expr: sum(increase(trellis_node_failures_total[15m])) > 5
        labels: {severity: warning}
        annotations:
          summary: "Nodes were declared dead more than 5 times in 15 minutes."
      - alert: TrellisPodsOnLostNode
        expr: max(trellis_pods_node_lost) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Pods are still waiting for a lost node."
      - alert: TrellisPodsPending
        expr: max(trellis_pods{phase="Pending"}) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "There have been Pending Pods for 15 minutes."
      - alert: TrellisNodeDiskLow
        expr: trellis_agent_disk_free_bytes / trellis_agent_disk_size_bytes < 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Less than 10% of the disk of {{ $labels.instance }} is free."
