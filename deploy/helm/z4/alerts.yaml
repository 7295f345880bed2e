# Alerting rules for z4. Load them with `rule_files: [alerts.yaml]`, or with the chart's `prometheus.alerts` if you use
# the Prometheus operator. Scrape the peers of a cluster as one job whose name contains "z4".
groups:
  - name: z4
    rules:
      - alert: Z4NoLeader
        # With service discovery, even `up` disappears with the peers. The second term finds one missing cluster among
        # several, and the third covers an outage of any length.
        expr: >-
          (sum by (job) (z4_is_leader)
          or 0 * count by (job) (last_over_time(up{job=~".*z4.*"}[6h]))
          or 0 * absent_over_time(up{job=~".*z4.*"}[6h])) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ or $labels.job `z4` }} has no leader, so tasks cannot be created or delivered"
          action: "Run `z4t status` and start the unreachable peers. If quorum is permanently lost, run `z4 recover` (with Helm, `z4-admin recover`)."

      - alert: Z4PeerNotScraped
        expr: up{job=~".*z4.*"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ or $labels.pod $labels.instance }} serves no metrics, so no other alert covers its disks or its certificate"
          action: "Check that the peer is running, and that `Z4_METRICS_HOST` lets Prometheus connect."

      - alert: Z4PeerNotReady
        expr: z4_peer_state{state="ready"} == 0 unless on (job, instance) z4_peer_state{state="draining"} == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ or $labels.pod $labels.instance }} is not ready"
          action: "Read the cause and the remedy at the peer's `/readyz`, or in its log event `peer_not_ready`."

      - alert: Z4PeerStalled
        expr: z4_peer_state{state="stalled"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ or $labels.pod $labels.instance }} cannot sync its log or apply entries"
          action: "Run `z4t status` for the reason, and check the peer's disk for latency, errors and free space. If the peer stays stalled on a full disk, restart it, and then run `z4t namespace purge`."

      - alert: Z4BackupTooOld
        # The range bridges outages, and restores, which reset the metric to an earlier backup.
        expr: time() - max by (job) (max_over_time(z4_backup_verified_timestamp_seconds[1d])) > 26 * 3600
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} has no recent verified backup"
          action: "Read the log of the backup job. Then run `z4t backup FILE --record` (with Helm, `z4-admin backup`)."

      - alert: Z4MemberUnreachable
        expr: max by (job, member) (z4_raft_member_last_contact_seconds) > 60
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The leader has had no contact with {{ $labels.member }} for {{ $value | humanizeDuration }}"
          action: "Check the peer's process and log. If it is permanently lost, run `z4t remove-peer` and add a new peer."

      - alert: Z4ReplicationLagHigh
        expr: max by (job, member) (z4_raft_member_lag_entries) > 10000
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.member }} is {{ $value | humanize }} log entries behind the leader"
          action: "Compare `z4_raft_log_fsync_duration_seconds` and `z4_host_busy_ratio` with those of the other peers."

      - alert: Z4ClockSkew
        expr: max by (job, member) (abs(z4_clock_offset_seconds)) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The clock of {{ $labels.member }} differs from the cluster's by {{ $value | humanizeDuration }}"
          action: "Correct the clock and check time synchronization. The cluster tolerates a minority of wrong clocks."

      - alert: Z4CertificateExpiring
        expr: (z4_certificate_expiry_timestamp_seconds > 0) - time() < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: "The certificate of {{ or $labels.pod $labels.instance }} expires in {{ $value | humanizeDuration }}"
          action: "Renew the certificate or its CA. Peers reload the files, and z4t status shows whether they are usable."

      - alert: Z4FrequentLeaderChanges
        expr: max by (job) (increase(z4_raft_leader_changes_total[15m])) > 4
        labels: {severity: warning}
        annotations:
          summary: "The leader of {{ $labels.job }} changed more than 4 times in 15 minutes"
          action: "Check for CPU starvation (`z4_host_loop_stalls_total`) and for packet loss between the peers."

      - alert: Z4DiskLow
        expr: z4_disk_free_bytes < z4_disk_reserve_bytes
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ or $labels.pod $labels.instance }} has {{ $value | humanize1024 }}B of free space for its {{ $labels.directory }} directory"
          action: "Enlarge the disk (with Helm, `z4-admin resize`), or run `z4t namespace purge`. Creates are rejected once a majority of disks is low."

      - alert: Z4DiskTooSmallForSnapshots
        expr: z4_disk_free_bytes{directory="state"} < on (job, instance) group_left () z4_state_bytes
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "{{ or $labels.pod $labels.instance }} lacks the free space for a second copy of its state, which a snapshot needs"
          action: "Enlarge the disk (with Helm, `z4-admin resize`), or shorten the retention of finished tasks with `z4t namespace set`."

      - alert: Z4DiskWriteErrors
        expr: z4_state_background_errors > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ or $labels.pod $labels.instance }} cannot write its state to disk"
          action: "Check the disk with `dmesg`. Restart the peer if the disk is healthy, and otherwise replace the peer."

      - alert: Z4LogDamaged
        expr: z4_raft_log_repairing > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ or $labels.pod $labels.instance }} has lost log entries, and does not vote until a leader has repaired its log"
          action: "Run `z4t status`, and start any peer that is down. Then check the disk with `dmesg` and `smartctl`."

      - alert: Z4StateDamaged
        expr: z4_state_damaged_shards > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ or $labels.pod $labels.instance }} has a damaged state and has not restored it from another peer"
          action: "Run `z4t status`, and start any peer that is down. If no peer has an intact copy, restore a backup."

      - alert: Z4StateRestored
        expr: increase(z4_state_restores_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ or $labels.pod $labels.instance }} found its state damaged and restored it from another peer"
          action: "Check the disk with `dmesg` and `smartctl`, and replace it if it is failing."

      - alert: Z4BackgroundJobFailed
        expr: increase(z4_background_job_failures_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "A background job of {{ or $labels.pod $labels.instance }} failed with an unexpected error"
          action: "Search the peer's log for background_job_failed. Unless the disk or a resource limit caused the error, report it as a bug. Restart the peer if it continues."

      - alert: Z4DiskSlow
        expr: histogram_quantile(0.99, sum by (job, instance, pod, le) (rate(z4_raft_log_fsync_duration_seconds_bucket[5m]))) > 0.15
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The 99th percentile of fsync latency on {{ or $labels.pod $labels.instance }} is {{ $value | humanizeDuration }}"
          action: "Check for other load on the disk. Consider a dedicated disk for the log (`Z4_PEER_DATA_DIR`). If the disk stays slow, set `Z4_ELECTION_TIMEOUT` on every peer to more than six times this latency, to prevent needless elections."

      - alert: Z4WritesRejected
        expr: sum by (job) (rate(z4_raft_rejected_commands_total{reason="BUSY"}[5m])) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} is overloaded and is rejecting writes"
          action: "Find the saturated worker in `z4_host_busy_ratio`. Creating tasks in batches costs a tenth as much."

      - alert: Z4TasksLate
        expr: histogram_quantile(0.99, sum by (job, le) (rate(z4_task_lateness_seconds_bucket[5m]))) > 10
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The 99th percentile of delivery lateness is {{ $value | humanizeDuration }}"
          action: "Start more workers, or increase their concurrency."

      - alert: Z4TasksOverdue
        expr: max by (job, task_namespace) (z4_oldest_due_age_seconds) > 600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The oldest due task in {{ $labels.task_namespace }} has waited for {{ $value | humanizeDuration }}"
          action: "Check that the namespace has running workers. `z4t namespace get` shows whether it is paused."

      - alert: Z4TasksIncompatible
        # A waiting task is snoozed at least once a minute. The range bridges a leader change, and `for` outlasts a
        # rolling deploy.
        expr: sum by (job, task_namespace) (rate(z4_incompatible_snoozes_total[5m])) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "Tasks in {{ $labels.task_namespace }} have been waiting for a compatible worker for 30 minutes"
          action: "Read the reason in the console's overview or the SQL table `alerts`, and deploy workers that can run the tasks. By default, they start to fail after about 16 hours."

      - alert: Z4SchedulesLate
        expr: max by (job) (z4_schedule_lateness_seconds) > 60
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A schedule in {{ $labels.job }} is {{ $value | humanizeDuration }} late"
          action: "Find it in the console's overview or with `z4t schedule list`. `z4t schedule get` prints its error."

      - alert: Z4SchedulesSkipping
        # The second term covers the first skip on a leader, before which the series does not exist.
        expr: >-
          sum by (job, task_namespace, cause) (
            increase(z4_schedule_skipped_total[30m]) > 0
            or (z4_schedule_skipped_total unless z4_schedule_skipped_total offset 30m)
          )
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "A schedule in {{ $labels.task_namespace }} skipped occurrences (cause: {{ $labels.cause }})"
          action: "Open the console's Schedules view, or run `z4t schedule get`, to find the task that caused it."

      - alert: Z4DeadTasksIncreasing
        expr: >-
          sum by (job, task_namespace) (z4_tasks{state="dead"})
          - (sum by (job, task_namespace) (z4_tasks{state="dead"} offset 15m)
          or 0 * sum by (job, task_namespace) (z4_tasks{state="dead"}) and on (job) z4_is_leader offset 15m) > 10
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanize }} tasks in {{ $labels.task_namespace }} failed permanently in the last 15 minutes"
          action: "Run `z4t dead list` to see their errors. Fix the handler, and then run `z4t dead redrive`."
      - alert: Z4ExpiredTasksIncreasing
        # A new series counts in full, because the tasks that expire in an outage are counted before the first scrape.
        expr: >-
          sum by (job, task_namespace) (
          (z4_removed_task_total{method="expired"} unless z4_removed_task_total{method="expired"} offset 15m)
          or increase(z4_removed_task_total{method="expired"}[15m])) > 10
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanize }} tasks in {{ $labels.task_namespace }} expired in the last 15 minutes"
          action: "Run `z4t task explain` for one of them. To deliver them anyway, run `z4t dead redrive` before their retention ends."
