# What should wake somebody, and what to do then. Prometheus: rule_files: [alerts.yaml]; the peers of a cluster are
# one job, whose name has z4 in it. The Prometheus operator: `prometheus.alerts` of the chart.
groups:
  - name: z4
    rules:
      - alert: Z4NoLeader
        expr: (sum by (job) (z4_is_leader) or 0 * sum by (job) (up{job=~".*z4.*"})) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} has no leader: no task is created or delivered"
          action: "`z4t status` tells who is silent. Start those peers. If a majority is lost for good: `z4 recover`."

      - alert: Z4MemberUnreachable
        expr: max by (job, member) (z4_raft_member_last_contact_seconds) > 60
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The leader has not heard {{ $labels.member }} for {{ $value | humanizeDuration }}"
          action: "See whether its process runs, then what its log says last. Gone for good: `z4t remove-peer`, and add another."

      - alert: Z4ReplicationLagHigh
        expr: max by (job, member) (z4_raft_member_lag_entries) > 10000
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.member }} lacks {{ $value | humanize }} entries of the log, and does not catch up"
          action: "Compare its disk and CPU with the others': `z4_raft_log_fsync_duration_seconds`, `z4_host_busy_ratio`."

      - alert: Z4ClockSkew
        expr: max by (job, member) (abs(z4_clock_offset_seconds)) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The clock of {{ $labels.member }} is {{ $value | humanizeDuration }} off the others'"
          action: "Set it right, and see to its time synchronisation. One wrong clock harms nothing; most of them would."

      - alert: Z4CertificateExpiring
        expr: (z4_certificate_expiry_timestamp_seconds > 0) - time() < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: "The certificate of {{ $labels.instance }} ends in {{ $value | humanizeDuration }}"
          action: "Put new files into the place of the old ones: peers read them by themselves. Without, nobody connects any more."

      - alert: Z4FrequentLeaderChanges
        expr: max by (job) (increase(z4_raft_leader_changes_total[15m])) > 4
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} changes its leader again and again"
          action: "Peers get too little CPU (`z4_host_loop_stalls_total`), or the network between them loses packets."

      - alert: Z4DiskLow
        expr: z4_disk_free_bytes < z4_disk_reserve_bytes
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has {{ $value | humanize1024 }}B left for its {{ $labels.directory }}"
          action: "Enlarge the disk, or `z4t namespace purge` what is over. Creates are refused once a majority is low."

      - alert: Z4DiskTooSmallForSnapshots
        expr: z4_disk_free_bytes{directory="state"} < on (job, instance) group_left () z4_state_bytes
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has no room for a second copy of its state, which a snapshot takes for a moment"
          action: "Enlarge the disk, or keep what is done for a shorter time: `z4t namespace set`."

      - alert: Z4DiskWriteErrors
        expr: z4_state_background_errors > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot write files of its state"
          action: "Look at the disk, `dmesg` first. When it is well, restart the peer; else replace it by another."

      - alert: Z4LogDamaged
        expr: z4_raft_log_repairing > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has lost log entries, and does not vote until a leader has repaired its log"
          action: "Run `z4t status`, and start any peer that is down. Then check the disk with `dmesg` and `smartctl`."

      - alert: Z4StateDamaged
        expr: z4_state_damaged_shards > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has a damaged state and has not restored it from another peer"
          action: "Run `z4t status`, and start any peer that is down. If no peer has an intact copy, restore a backup."

      - alert: Z4StateRestored
        expr: increase(z4_state_restores_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} found its state damaged and restored it from another peer"
          action: "Check the disk with `dmesg` and `smartctl`, and replace it if it is failing."

      - alert: Z4DiskSlow
        expr: histogram_quantile(0.99, sum by (job, instance, le) (rate(z4_raft_log_fsync_duration_seconds_bucket[5m]))) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Every write to {{ $labels.instance }} waits {{ $value | humanizeDuration }} for its disk"
          action: "Who else writes to this disk? The log (`Z4_PEER_DATA_DIR`) may have one of its own."

      - alert: Z4WritesRejected
        expr: sum by (job) (rate(z4_raft_rejected_commands_total{reason="Busy"}[5m])) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} is sent more than it can write; clients are told to wait"
          action: "`z4_host_busy_ratio` names the worker that is the limit. Creating in batches costs a tenth."

      - alert: Z4TasksLate
        expr: histogram_quantile(0.99, sum by (job, le) (rate(z4_task_lateness_seconds_bucket[5m]))) > 10
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "One task of a hundred is delivered {{ $value | humanizeDuration }} late or more"
          action: "Workers are too few or too slow: start more, or raise their concurrency."

      - alert: Z4TasksOverdue
        expr: max by (job, task_namespace) (z4_oldest_due_age_seconds) > 600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Tasks of {{ $labels.task_namespace }} are due since {{ $value | humanizeDuration }}"
          action: "Nobody takes them: are its workers running? `z4t namespace get` tells whether it is paused."

      - alert: Z4SchedulesLate
        expr: max by (job) (z4_schedule_lateness_seconds) > 60
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A schedule in {{ $labels.job }} is {{ $value | humanizeDuration }} late"
          action: "Find it in the console's overview or with `z4t schedule list`. `z4t schedule get` prints its error."

      - alert: Z4DeadTasksIncreasing
        expr: >-
          sum by (job, task_namespace) (z4_tasks{state="dead"})
          - (sum by (job, task_namespace) (z4_tasks{state="dead"} offset 15m)
          or 0 * sum by (job, task_namespace) (z4_tasks{state="dead"}) and on (job) z4_is_leader offset 15m) > 10
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanize }} tasks of {{ $labels.task_namespace }} were given up within 15 minutes"
          action: "`z4t dead list` shows their last errors. Mend the handler, then `z4t dead redrive`."
