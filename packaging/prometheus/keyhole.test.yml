# Tests of the alerts: promtool test rules keyhole.test.yml
rule_files: [keyhole.rules.yml]
evaluation_interval: 1m

tests:
  # Three managers and ten nodes without any problem. Times are in seconds since 1970, and the test begins at 0.
  - interval: 1m
    input_series:
      - {series: 'keyhole_manager_has_leader{job="a", instance="m1"}', values: "1x120"}
      - {series: 'keyhole_cluster_failure_tolerance{job="a", instance="m1"}', values: "1x120"}
      - {series: 'keyhole_state_digest_mismatch{job="a", instance="m1"}', values: "0x120"}
      - {series: 'keyhole_audit_waiting_lines{job="a", instance="m1"}', values: "0x120"}
      - {series: 'keyhole_audit_lost_lines_total{job="a", instance="m1"}', values: "0x120"}
      - {series: 'keyhole_store_commit_duration_seconds_bucket{job="a", instance="m1", le="0.1"}', values: "0+9x120"}
      - {series: 'keyhole_store_commit_duration_seconds_bucket{job="a", instance="m1", le="+Inf"}', values: "0+9x120"}
      - {series: 'keyhole_request_duration_seconds_bucket{job="a", instance="m1", method="CreateSecret", code="OK", le="0.1"}', values: "0+9x120"}
      - {series: 'keyhole_request_duration_seconds_bucket{job="a", instance="m1", method="CreateSecret", code="OK", le="+Inf"}', values: "0+9x120"}
      - {series: 'keyhole_request_duration_seconds_count{job="a", instance="m1", method="CreateSecret", code="OK"}', values: "0+9x120"}
      - {series: 'keyhole_request_duration_seconds_count{job="a", instance="m1", method="CreateSecret", code="NOT_FOUND"}', values: "0+9x120"}
      - {series: 'keyhole_raft_leader_changes_total{job="a", instance="m1"}', values: "1x120"}
      - {series: 'keyhole_raft_peer_last_contact_seconds{job="a", instance="m1", peer="2"}', values: "0.1x120"}
      - {series: 'keyhole_raft_peer_behind_entries{job="a", instance="m1", peer="2"}', values: "0 3 1x118"}
      - {series: 'keyhole_nodes{job="a", instance="m1", state="joined"}', values: "10x120"}
      - {series: 'keyhole_nodes{job="a", instance="m2", state="joined"}', values: "10x120"}
      - {series: 'keyhole_certificate_expiry_timestamp_seconds{job="a", instance="m1", kind="manager"}', values: "86400x120"}
      - {series: 'keyhole_node_waiting_readers{job="a", instance="n1"}', values: "0x120"}
      - {series: 'keyhole_node_last_contact_seconds{job="a", instance="n1"}', values: "0x120"}
      - {series: 'keyhole_node_worker_starts_total{job="a", instance="n1"}', values: "1x120"}
      - {series: 'keyhole_node_audit_dropped_lines_total{job="a", instance="n1"}', values: "0x120"}
      - {series: 'keyhole_problems{job="a", instance="m1", kind="no_files"}', values: "0x120"}
      - {series: 'keyhole_problems{job="a", instance="m1", kind="not_used"}', values: "1x120"}
      - {series: 'keyhole_problems{job="a", instance="m1", kind="rollout"}', values: "1x120"}
      - {series: 'keyhole_problems_in_progress{job="a", instance="m1", kind="rollout"}', values: "1x120"}
      - {series: 'keyhole_problems{job="a", instance="m1", kind="still_in_use"}', values: "1x120"}
      - {series: 'keyhole_problems_in_progress{job="a", instance="m1", kind="still_in_use"}', values: "1x120"}
      # A manager that is cut off, while the others have a quorum
      - {series: 'keyhole_problems{job="a", instance="m3", kind="no_quorum"}', values: "1x120"}
      # A cluster of one manager
      - {series: 'keyhole_cluster_failure_tolerance{job="b", instance="m1"}', values: "0x120"}
    promql_expr_test:
      - {expr: count(ALERTS), eval_time: 110m}

  # A newer manager reports kinds of problems that the rules do not know.
  - interval: 1m
    input_series:
      - {series: 'keyhole_problems{job="a", instance="m1", kind="new_critical"}', values: "1x120"}
      - {series: 'keyhole_problem_severity{job="a", instance="m1", kind="new_critical"}', values: "2x120"}
      - {series: 'keyhole_problems{job="a", instance="m1", kind="new_warning"}', values: "3x120"}
      - {series: 'keyhole_problem_severity{job="a", instance="m1", kind="new_warning"}', values: "1x120"}
      - {series: 'keyhole_problems{job="a", instance="m1", kind="new_without_severity"}', values: "1x120"}
      - {series: 'keyhole_problems{job="a", instance="m1", kind="new_note"}', values: "1x120"}
      - {series: 'keyhole_problem_severity{job="a", instance="m1", kind="new_note"}', values: "0x120"}
      - {series: 'keyhole_problems{job="a", instance="m1", kind="new_but_absent"}', values: "0x120"}
      - {series: 'keyhole_problem_severity{job="a", instance="m1", kind="new_but_absent"}', values: "2x120"}
      - {series: 'keyhole_problems{job="a", instance="m1", kind="new_progress"}', values: "1x120"}
      - {series: 'keyhole_problems_in_progress{job="a", instance="m1", kind="new_progress"}', values: "1x120"}
      - {series: 'keyhole_problem_severity{job="a", instance="m1", kind="new_progress"}', values: "1x120"}
    promql_expr_test:
      - expr: count by (kind, severity) (ALERTS{alertstate="firing"})
        eval_time: 110m
        exp_samples:
          - {labels: '{kind="new_critical", severity="page"}', value: 1}
          - {labels: '{kind="new_warning", severity="warning"}', value: 1}
          - {labels: '{kind="new_without_severity", severity="warning"}', value: 1}

  # Everything is wrong, so the alert for each known problem fires.
  - interval: 1m
    input_series:
      - {series: 'keyhole_problems{job="a", instance="m1", kind="locked"}', values: "1x120"}
      - {series: 'keyhole_problems{job="a", instance="m1", kind="no_quorum"}', values: "1x120"}
      - {series: 'keyhole_problems{job="a", instance="m1", kind="cluster"}', values: "1x120"}
      - {series: 'keyhole_problems{job="a", instance="m1", kind="no_files"}', values: "1x120"}
      - {series: 'keyhole_problems{job="a", instance="m1", kind="tasks_end"}', values: "1x120"}
      - {series: 'keyhole_problems{job="a", instance="m1", kind="restart"}', values: "1x120"}
      - {series: 'keyhole_problems{job="a", instance="m1", kind="fallback"}', values: "1x120"}
      - {series: 'keyhole_problems{job="a", instance="m1", kind="job_failed"}', values: "1x120"}
      - {series: 'keyhole_problems{job="a", instance="m1", kind="late_open"}', values: "1x120"}
      - {series: 'keyhole_problems{job="a", instance="m1", kind="same_name"}', values: "1x120"}
      - {series: 'keyhole_problems{job="a", instance="m1", kind="stale_token"}', values: "1x120"}
      - {series: 'keyhole_problems{job="a", instance="m1", kind="open_login"}', values: "1x120"}
      - {series: 'keyhole_problems{job="a", instance="m1", kind="operator_expired"}', values: "1x120"}
      - {series: 'keyhole_problems{job="a", instance="m1", kind="rollout"}', values: "1x120"}
      - {series: 'keyhole_problems{job="a", instance="m1", kind="refused"}', values: "1x120"}
      - {series: 'keyhole_problems{job="a", instance="m1", kind="mismatch"}', values: "1x120"}
      - {series: 'keyhole_problems{job="a", instance="m1", kind="ended"}', values: "1x120"}
      - {series: 'keyhole_problems{job="a", instance="m1", kind="manager_away"}', values: "1x120"}
      - {series: 'keyhole_problems{job="a", instance="m1", kind="node_away"}', values: "1x120"}
      - {series: 'keyhole_problems{job="a", instance="m1", kind="not_known"}', values: "1x120"}
      - {series: 'keyhole_problems{job="a", instance="m1", kind="rotation"}', values: "1x120"}
      - {series: 'keyhole_problems{job="a", instance="m1", kind="trial"}', values: "1x120"}
      - {series: 'keyhole_problems{job="a", instance="m1", kind="sync"}', values: "1x120"}
      - {series: 'keyhole_problems{job="a", instance="m1", kind="store"}', values: "1x120"}
      - {series: 'keyhole_problems{job="a", instance="m1", kind="shred"}', values: "1x120"}
      - {series: 'keyhole_problems{job="a", instance="m1", kind="quota"}', values: "1x120"}
      - {series: 'keyhole_problems{job="a", instance="m1", kind="backup"}', values: "1x120"}
      - {series: 'keyhole_problems{job="a", instance="m1", kind="still_in_use"}', values: "1x120"}
      - {series: 'keyhole_problems{job="a", instance="m1", kind="root_ca"}', values: "1x120"}
      - {series: 'keyhole_problems{job="a", instance="m1", kind="ends_soon"}', values: "1x120"}
      - {series: 'keyhole_manager_has_leader{job="a", instance="m1"}', values: "0x120"}
      # A cluster whose leader is not scraped
      - {series: 'keyhole_manager_has_leader{job="d", instance="m2"}', values: "1x120"}
      - {series: 'keyhole_cluster_failure_tolerance{job="c", instance="m1"}', values: "0x120"}
      - {series: 'keyhole_state_digest_mismatch{job="a", instance="m1"}', values: "1x120"}
      - {series: 'keyhole_audit_waiting_lines{job="a", instance="m1"}', values: "5x120"}
      - {series: 'keyhole_audit_lost_lines_total{job="a", instance="m1"}', values: "0x60 0+1x60"}
      - {series: 'keyhole_store_commit_duration_seconds_bucket{job="a", instance="m1", le="0.5"}', values: "0+9x120"}
      - {series: 'keyhole_store_commit_duration_seconds_bucket{job="a", instance="m1", le="1.0"}', values: "0+10x120"}
      - {series: 'keyhole_store_commit_duration_seconds_bucket{job="a", instance="m1", le="+Inf"}', values: "0+10x120"}
      - {series: 'keyhole_request_duration_seconds_bucket{job="a", instance="m1", method="CreateSecret", code="OK", le="1.0"}', values: "0+9x120"}
      - {series: 'keyhole_request_duration_seconds_bucket{job="a", instance="m1", method="CreateSecret", code="OK", le="2.5"}', values: "0+10x120"}
      - {series: 'keyhole_request_duration_seconds_bucket{job="a", instance="m1", method="CreateSecret", code="OK", le="+Inf"}', values: "0+10x120"}
      - {series: 'keyhole_request_duration_seconds_count{job="a", instance="m1", method="CreateSecret", code="OK"}', values: "0+10x120"}
      - {series: 'keyhole_request_duration_seconds_count{job="a", instance="m1", method="CreateSecret", code="UNAVAILABLE"}', values: "0+1x120"}
      - {series: 'keyhole_raft_leader_changes_total{job="a", instance="m1"}', values: "0+1x120"}
      - {series: 'keyhole_raft_peer_last_contact_seconds{job="c", instance="m1", peer="2"}', values: "60x120"}
      - {series: 'keyhole_raft_peer_behind_entries{job="c", instance="m1", peer="2"}', values: "0+100x120"}
      - {series: 'keyhole_nodes{job="a", instance="m1", state="joined"}', values: "10x120"}
      - {series: 'keyhole_certificate_expiry_timestamp_seconds{job="a", instance="n1", kind="node"}', values: "60x120"}
      - {series: 'keyhole_node_waiting_readers{job="a", instance="n1"}', values: "1x120"}
      - {series: 'keyhole_node_last_contact_seconds{job="a", instance="n1"}', values: "0+60x120"}
      - {series: 'keyhole_node_worker_starts_total{job="a", instance="n1"}', values: "0+1x120"}
      - {series: 'keyhole_node_audit_dropped_lines_total{job="a", instance="n1"}', values: "0+1x120"}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 110m
        exp_samples:
          - {labels: '{alertname="KeyholeNoLeader"}', value: 1}
          - {labels: '{alertname="KeyholeNoQuorum"}', value: 1}
          - {labels: '{alertname="KeyholeNoFailureTolerance"}', value: 1}
          - {labels: '{alertname="KeyholeLocked"}', value: 1}
          - {labels: '{alertname="KeyholeManagersDiffer"}', value: 1}
          - {labels: '{alertname="KeyholeAuditWaits"}', value: 1}
          - {labels: '{alertname="KeyholeAuditLost"}', value: 1}
          - {labels: '{alertname="KeyholeQuotaNearlyUsed"}', value: 1}
          - {labels: '{alertname="KeyholeSlowDisk"}', value: 1}
          - {labels: '{alertname="KeyholeSlowRequests"}', value: 1}
          - {labels: '{alertname="KeyholeFailingRequests"}', value: 1}
          - {labels: '{alertname="KeyholeLeaderChanges"}', value: 1}
          - {labels: '{alertname="KeyholeManagerUnreachable"}', value: 1}
          - {labels: '{alertname="KeyholeManagerFallsBehind"}', value: 1}
          - {labels: '{alertname="KeyholeNodesDown"}', value: 1}
          - {labels: '{alertname="KeyholeBackupTooOld"}', value: 1}
          - {labels: '{alertname="KeyholeCAExpires"}', value: 1}
          - {labels: '{alertname="KeyholeCertificateExpired"}', value: 1}
          - {labels: '{alertname="KeyholeReadersWait"}', value: 1}
          - {labels: '{alertname="KeyholeNodeWithoutManager"}', value: 1}
          - {labels: '{alertname="KeyholeWorkerRestarts"}', value: 1}
          - {labels: '{alertname="KeyholeNodeAuditDropped"}', value: 1}
          - {labels: '{alertname="KeyholeClusterDegraded"}', value: 1}
          - {labels: '{alertname="KeyholeTasksWithoutFiles"}', value: 1}
          - {labels: '{alertname="KeyholeTasksEnd"}', value: 1}
          - {labels: '{alertname="KeyholeRestartsStopped"}', value: 1}
          - {labels: '{alertname="KeyholeFellBack"}', value: 1}
          - {labels: '{alertname="KeyholeJobFailed"}', value: 1}
          - {labels: '{alertname="KeyholeLateOpen"}', value: 1}
          - {labels: '{alertname="KeyholeNodesShareAName"}', value: 1}
          - {labels: '{alertname="KeyholeStaleToken"}', value: 1}
          - {labels: '{alertname="KeyholeOpenLogin"}', value: 1}
          - {labels: '{alertname="KeyholeOperatorExpired"}', value: 1}
          - {labels: '{alertname="KeyholeRolloutSlow"}', value: 1}
          - {labels: '{alertname="KeyholeStartsRefused"}', value: 1}
          - {labels: '{alertname="KeyholeKeyMismatch"}', value: 1}
          - {labels: '{alertname="KeyholeExpired"}', value: 1}
          - {labels: '{alertname="KeyholeNotKnown"}', value: 2}
          - {labels: '{alertname="KeyholeRotationStuck"}', value: 1}
          - {labels: '{alertname="KeyholeTrialLeft"}', value: 1}
          - {labels: '{alertname="KeyholeSyncStuck"}', value: 1}
          - {labels: '{alertname="KeyholeStoreWaits"}', value: 1}
          - {labels: '{alertname="KeyholeShredWaits"}', value: 1}
          - {labels: '{alertname="KeyholeOldVersionsInUse"}', value: 1}
          - {labels: '{alertname="KeyholeExpiresSoon"}', value: 1}
