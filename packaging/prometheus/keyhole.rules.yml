# Alerts for Keyhole. docs/operate/monitoring.md explains the metrics. Scrape the managers and nodes of each cluster under a `job` of
# their own, because the alerts for a whole cluster combine what has the same job.
#
# severity: page    act now; `keyhole status --format json` and the web UI call this "critical"
#           warning act within a few days
groups:
  # One alert for each kind of line in `keyhole status`.
  - name: keyhole-problems
    rules:
      - alert: KeyholeLocked
        expr: keyhole_problems{kind="locked"} > 0
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} is locked"
          description: "It serves no requests until it is unlocked. On its machine, run: keyhole cluster unlock"
      - alert: KeyholeNoQuorum
        # A manager that is cut off from the others finds no quorum, although they have one.
        expr: max by (job) (keyhole_problems{kind="no_quorum"}) > 0 unless on (job) keyhole_manager_has_leader == 1
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.job }} has no quorum"
          description: "Nothing can be changed. Tasks keep their secrets. Start the missing managers. To see which, run on a manager's machine: keyhole manager ls"
      - alert: KeyholeClusterDegraded
        expr: max by (job) (keyhole_problems{kind="cluster"}) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The cluster {{ $labels.job }} is degraded"
          description: "Changes are still possible. To see what is wrong, run: keyhole cluster status"
      - alert: KeyholeTasksWithoutFiles
        expr: max by (job) (keyhole_problems{kind="no_files"}) > 0
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "Running tasks in {{ $labels.job }} have no secrets"
          description: "To see which, and what to do, run: keyhole status"
      - alert: KeyholeTasksEnd
        expr: max by (job) (keyhole_problems{kind="tasks_end"}) > 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "Tasks in {{ $labels.job }} crash or turn unhealthy after a rotation"
          description: "To see which, and how to roll back, run: keyhole status"
      - alert: KeyholeRestartsStopped
        expr: max by (job) (keyhole_problems{kind="restart"}) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Tasks in {{ $labels.job }} were not restarted for a new version, or did not come back"
          description: "To see which, run: keyhole status"
      - alert: KeyholeFellBack
        expr: max by (job) (keyhole_problems{kind="fallback"}) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "A new value has failed, so a service in {{ $labels.job }} has an older version again"
          description: "To see the service, the version and the cause, run: keyhole status"
      - alert: KeyholeJobFailed
        expr: max by (job) (keyhole_problems{kind="job_failed"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A job in {{ $labels.job }} has failed in its first run after a rotation"
          description: "To see which, and how to roll back, run: keyhole status"
      - alert: KeyholeOperatorExpired
        expr: max by (job) (keyhole_problems{kind="operator_expired"}) > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "An operator's certificate has expired in {{ $labels.job }}"
          description: "To see which, and what to do, run: keyhole status"
      - alert: KeyholeNodesShareAName
        expr: max by (job) (keyhole_problems{kind="same_name"}) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Several machines in {{ $labels.job }} share an identity, or a host name that a constraint uses"
          description: "To see which, and what to do, run: keyhole status"
      - alert: KeyholeStaleToken
        expr: max by (job) (keyhole_problems{kind="stale_token"}) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "New machines cannot join {{ $labels.job }}, because their token has been replaced"
          description: "To see which, and what to do, run: keyhole status"
      - alert: KeyholeOpenLogin
        expr: max by (job) (keyhole_problems{kind="open_login"}) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Any repository on GitHub or GitLab can log in to {{ $labels.job }}"
          description: "To see which, and what to do, run: keyhole status"
      - alert: KeyholeLateOpen
        expr: max by (job) (keyhole_problems{kind="late_open"}) > 0
        for: 0m
        labels: {severity: warning}
        annotations:
          summary: "A process has tried to open a secret outside its window: an intruder, or a window that is too short"
          description: "To see which, and what to do, run: keyhole status"
      - alert: KeyholeDeployment
        expr: max by (job) (keyhole_problems{kind="deployment"}) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "A Compose project runs without a value or a limit that its files ask for"
          description: "To see which, and what to do, run: keyhole status"
      - alert: KeyholeKeyMismatch
        expr: max by (job) (keyhole_problems{kind="mismatch"}) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "A certificate in {{ $labels.job }} does not match its key"
          description: "To see which, and what to do, run: keyhole status"
      - alert: KeyholeStartsRefused
        expr: max by (job) (keyhole_problems{kind="refused"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Tasks in {{ $labels.job }} are refused their secrets, and cannot start"
          description: "To see which, and what to do, run: keyhole status"
      - alert: KeyholeRolloutSlow
        expr: max by (job) (keyhole_problems{kind="rollout"} unless keyhole_problems == keyhole_problems_in_progress) > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "A rollout in {{ $labels.job }} has made no progress for an hour"
          description: "To see which, and what to do, run: keyhole status"
      - alert: KeyholeExpired
        expr: max by (job) (keyhole_problems{kind="ended"}) > 0
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "A value that is in use, or a certificate, has expired in {{ $labels.job }}"
          description: "To see which, and what to do, run: keyhole status"
      - alert: KeyholeManagerUnreachable
        expr: max by (job) (keyhole_problems{kind="manager_away"}) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} managers of {{ $labels.job }} are unreachable"
          description: "To see their names and addresses, run: keyhole manager ls"
      - alert: KeyholeNodesDown
        expr: max by (job) (keyhole_problems{kind="node_away"}) / max by (job) (keyhole_nodes{state="joined"}) > 0.05
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the nodes in {{ $labels.job }} are offline"
          description: "Their tasks get no changes. To see which, run: keyhole node ls -f status=down"
      - alert: KeyholeNotKnown
        # If the leader is not scraped, nobody reports the list.
        expr: |
          max by (job) (keyhole_problems{kind="not_known"}) > 0
            or (count by (job) (keyhole_manager_has_leader) unless on (job) keyhole_problems)
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The state of {{ $labels.job }} is partly unknown"
          description: "Check that every manager is scraped. To see what could not be checked, run: keyhole status"
      - alert: KeyholeRotationStuck
        expr: max by (job) (keyhole_problems{kind="rotation"}) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "Rotations in {{ $labels.job }} fail, are late, or have no rotator"
          description: "To see which, and what to do, run: keyhole status"
      - alert: KeyholeTrialLeft
        expr: max by (job) (keyhole_problems{kind="trial"}) > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "A canary version in {{ $labels.job }} was neither promoted nor rolled back"
          description: "To see which, and what to do, run: keyhole status"
      - alert: KeyholeSyncStuck
        expr: max by (job) (keyhole_problems{kind="sync"}) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "Secrets in {{ $labels.job }} may differ from those of their external store"
          description: "To see which, and what to do, run: keyhole status"
      - alert: KeyholeManagerCannotRestart
        expr: max by (job) (keyhole_problems{kind="next_start"}) > 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "A manager of {{ $labels.job }} may not start again; do not restart it"
          description: "To save its data while it runs, follow: keyhole status"
      - alert: KeyholeStoreWaits
        expr: max by (job) (keyhole_problems{kind="store"}) > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "A manager of {{ $labels.job }} has not re-encrypted its database with the new keys"
          description: "To see what it waits for, run: keyhole cluster status"
      - alert: KeyholeShredWaits
        expr: max by (job) (keyhole_problems{kind="shred"}) > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "A shred in {{ $labels.job }} is not finished"
          description: "Deleted values may still be on disks. To see what it waits for, run: keyhole cluster status"
      - alert: KeyholeQuotaNearlyUsed
        expr: max by (job) (keyhole_problems{kind="quota"}) > 0
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.job }} has used 95% of its quota for secrets"
          description: "When it is used up, no secret can be created or rotated. Remove secrets, or raise the quota: keyhole cluster update --quota SIZE"
      - alert: KeyholeBackupTooOld
        expr: max by (job) (keyhole_problems{kind="backup"}) > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} has no recent backup"
          description: "Check the backup job, or create a backup now: keyhole cluster backup --help"
      - alert: KeyholeOldVersionsInUse
        expr: max by (job) (keyhole_problems{kind="still_in_use"} unless keyhole_problems == keyhole_problems_in_progress) > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "Programs in {{ $labels.job }} still use old versions"
          description: "To see which, and what to do, run: keyhole status"
      - alert: KeyholeCAExpires
        expr: max by (job) (keyhole_problems{kind="root_ca"}) > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "The root CA of {{ $labels.job }} expires within 30 days"
          description: "After that, no machine can connect. Replace it: keyhole cluster ca --rotate --wait"
      - alert: KeyholeExpiresSoon
        expr: max by (job) (keyhole_problems{kind="ends_soon"}) > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "A value that is in use, or a certificate, expires soon in {{ $labels.job }}"
          description: "To see which, and what to do, run: keyhole status"

      # A newer manager may report a kind of problem that this file does not know. It also reports how severe that kind is.
      - record: keyhole:unknown_problems
        expr: |
          keyhole_problems{
            kind!~"locked|no_quorum|cluster|next_start|no_files|tasks_end|fallback|restart|job_failed|mismatch",
            kind!~"same_name|stale_token|open_login|late_open|refused|deployment|rollout|ended|operator_expired|manager_away",
            kind!~"node_away|not_known|rotation|trial|sync|store|shred|quota|backup|still_in_use|root_ca|ends_soon",
            kind!~"no_login|sync_note|node_leaving|rejoined|wide_login|no_sandbox|manual_start|no_node",
            kind!~"not_used|spare_nodes|split_pair|upgrade|not_shown",
          } > 0 unless keyhole_problems == keyhole_problems_in_progress
      - alert: KeyholeOtherCriticalProblem
        expr: max by (job, kind) (keyhole:unknown_problems and keyhole_problem_severity == 2)
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.job }} has a critical problem of the kind {{ $labels.kind }}"
          description: "To see it, run: keyhole status. These alert rules are older than the managers, so load the current ones."
      - alert: KeyholeOtherProblem
        expr: max by (job, kind) (keyhole:unknown_problems unless keyhole_problem_severity != 1)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} has a problem of the kind {{ $labels.kind }}"
          description: "To see it, run: keyhole status. These alert rules are older than the managers, so load the current ones."

  - name: keyhole-managers
    rules:
      - alert: KeyholeNoLeader
        expr: keyhole_manager_has_leader == 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} has no leader"
          description: "Nothing can be changed through this manager. Tasks keep their secrets. On its machine, run: keyhole cluster status"
      - alert: KeyholeNoFailureTolerance
        # A cluster of one manager never tolerates a failure, so it is left out.
        expr: max by (job) (keyhole_cluster_failure_tolerance) == 0 and count by (job) (keyhole_raft_peer_last_contact_seconds) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} cannot lose another manager"
          description: "If one more voting manager fails, nothing can be changed. To see which is missing, run: keyhole manager ls"
      - alert: KeyholeManagersDiffer
        expr: keyhole_state_digest_mismatch > 0
        labels: {severity: page}
        annotations:
          summary: "{{ $value }} managers of {{ $labels.job }} have data that differs from the leader's"
          description: "Applications may get wrong secrets. To see which managers differ, run: keyhole cluster status"
      - alert: KeyholeAuditWaits
        expr: keyhole_audit_waiting_lines > 0
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} cannot write its audit log"
          description: "New audit events are only in memory, and there is room for 10,000. To see the reason, run: keyhole cluster status"
      - alert: KeyholeAuditLost
        expr: increase(keyhole_audit_lost_lines_total[1h]) > 0
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} has lost audit events"
          description: "The disk could not be written for too long. To see what is missing, run on its machine: keyhole audit verify"
      - alert: KeyholeSlowDisk
        expr: histogram_quantile(0.99, rate(keyhole_store_commit_duration_seconds_bucket[5m])) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} is slow"
          description: "1% of writes take longer than {{ $value | humanizeDuration }}. If this manager is the leader, transfer the leadership: keyhole manager transfer-leader"
      - alert: KeyholeSlowRequests
        expr: histogram_quantile(0.99, sum by (job, method, le) (rate(keyhole_request_duration_seconds_bucket[5m]))) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.method }} takes {{ $value | humanizeDuration }} in {{ $labels.job }}"
          description: "Look for a slow disk, a slow network or an unreachable manager: keyhole manager ls"
      - alert: KeyholeFailingRequests
        # The other codes are mistakes of callers.
        expr: |
          sum by (job, method) (rate(keyhole_request_duration_seconds_count{code=~"UNKNOWN|DEADLINE_EXCEEDED|INTERNAL|UNAVAILABLE|DATA_LOSS"}[5m]))
            / sum by (job, method) (rate(keyhole_request_duration_seconds_count[5m])) > 0.01
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of {{ $labels.method }} requests fail in {{ $labels.job }}"
          description: "The managers' logs have the reason. For an overview, run: keyhole cluster status"
      - alert: KeyholeLeaderChanges
        expr: increase(keyhole_raft_leader_changes_total[15m]) > 4
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} had {{ $value | humanize }} new leaders in 15 minutes"
          description: "Changes wait for some seconds each time. Look for a bad network or too little CPU: keyhole manager ls"
      - alert: KeyholeManagerFallsBehind
        expr: keyhole_raft_peer_behind_entries > 1000 and deriv(keyhole_raft_peer_behind_entries[10m]) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Manager {{ $labels.peer }} of {{ $labels.job }} falls further behind the leader"
          description: "Its disk or its network is too slow. To see its name and address, run: keyhole manager ls"
      - alert: KeyholeCertificateExpired
        expr: keyhole_certificate_expiry_timestamp_seconds{kind!="ca"} < time()
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The certificate of the {{ $labels.kind }} {{ $labels.instance }} was not renewed in time"
          description: "Compare its clock with the others, and look for the reason in its log. On a node, also run: keyhole node status"

  - name: keyhole-nodes
    rules:
      - alert: KeyholeReadersWait
        expr: keyhole_node_waiting_readers > 0
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "Applications on {{ $labels.instance }} are waiting for their secrets"
          description: "To see which and why, run on its machine: keyhole task ls"
      - alert: KeyholeNodeWithoutManager
        expr: keyhole_node_last_contact_seconds > 600
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has reached no manager for {{ $value | humanizeDuration }}"
          description: "Its tasks keep their secrets, but get no changes. To see the reason, run on its machine: keyhole node status"
      - alert: KeyholeWorkerRestarts
        expr: increase(keyhole_node_worker_starts_total[15m]) > 3
        labels: {severity: warning}
        annotations:
          summary: "The process that serves the secrets on {{ $labels.instance }} keeps crashing"
          description: "Readers wait each time. The reason is in the log: journalctl -u keyhole-node"
      - alert: KeyholeNodeAuditDropped
        expr: increase(keyhole_node_audit_dropped_lines_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "The audit log of {{ $labels.instance }} is missing reads of secrets"
          description: "Its disk is full or too slow. On its machine, run: df -h /var/lib/keyhole"
