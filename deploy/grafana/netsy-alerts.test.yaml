# Tests of netsy-alerts.yaml: `promtool test rules netsy-alerts.test.yaml`, or testing/deploy/grafana/check, which also sees that they
# fail when an alert never fires, always fires, or does not wait as long as it should.
#
# Each test says which alerts fire at a time, by alert and job: all of them, so that nothing else fires either. `1x9` is ten
# samples of 1: with one each 30 s, what follows begins at 5 minutes.
rule_files: [netsy-alerts.yaml]
evaluation_interval: 30s
tests:
  - name: NetsyClusterDown
    # All nodes go for ten minutes; of another cluster only one.
    interval: 30s
    input_series:
      - { series: 'up{job="netsy", instance="a"}', values: 1x9 0x19 1x19 }
      - { series: 'up{job="netsy", instance="b"}', values: 1x9 0x19 1x19 }
      - { series: 'up{job="netsy-2", instance="a"}', values: 1x49 }
      - { series: 'up{job="netsy-2", instance="b"}', values: 0x1 1x49 }
    promql_expr_test:
      - eval_time: 5m30s
        expr: &firing count by (alertname, job) (ALERTS{alertstate="firing"})
        exp_samples: []
      - eval_time: 6m
        expr: *firing
        exp_samples:
          - { labels: '{alertname="NetsyClusterDown", job="netsy"}', value: 1 }
      - eval_time: 7m
        expr: *firing
        exp_samples:
          - { labels: '{alertname="NetsyClusterDown", job="netsy"}', value: 1 }
          - { labels: '{alertname="NetsyNodeDown", job="netsy"}', value: 2 }
      - { eval_time: 15m, expr: *firing, exp_samples: [] }

  - name: NetsyClusterDown, without a target
    # All pods go, and Prometheus forgets them. After an hour the cluster counts as taken away. Of another cluster one pod goes.
    interval: 30s
    input_series:
      - { series: 'up{job="netsy-peer", instance="netsy-0"}', values: 1x9 stale }
      - { series: 'up{job="netsy-peer", instance="netsy-1"}', values: 1x9 stale }
      - { series: 'up{job="netsy-2", instance="a"}', values: 1x139 }
      - { series: 'up{job="netsy-2", instance="b"}', values: 1x9 stale }
    promql_expr_test:
      - { eval_time: 5m30s, expr: *firing, exp_samples: [] }
      - eval_time: 6m
        expr: *firing
        exp_samples:
          - { labels: '{alertname="NetsyClusterDown", job="netsy-peer"}', value: 1 }
      - { eval_time: 66m, expr: *firing, exp_samples: [] }

  - name: NetsyQuorumLost
    interval: 30s
    input_series:
      - { series: 'netsy_quorum_missing_voters{job="netsy", instance="a"}', values: 0x9 1x19 0x19 }
    promql_expr_test:
      - { eval_time: 5m, expr: *firing, exp_samples: [] }
      - eval_time: 5m30s
        expr: *firing
        exp_samples:
          - { labels: '{alertname="NetsyQuorumLost", job="netsy"}', value: 1 }
      - { eval_time: 15m, expr: *firing, exp_samples: [] }

  - name: NetsyNoPrimary
    # One node of another cluster knows a Primary; a third cluster has lost its quorum, which has an alert of its own.
    interval: 30s
    input_series:
      - { series: 'etcd_server_has_leader{job="netsy", instance="a"}', values: 1x9 0x19 1x19 }
      - { series: 'etcd_server_has_leader{job="netsy", instance="b"}', values: 1x9 0x19 1x19 }
      - { series: 'etcd_server_has_leader{job="netsy-2", instance="a"}', values: 0x49 }
      - { series: 'etcd_server_has_leader{job="netsy-2", instance="b"}', values: 1x49 }
      - { series: 'etcd_server_has_leader{job="netsy-3", instance="a"}', values: 0x49 }
      - { series: 'netsy_quorum_missing_voters{job="netsy-3", instance="a"}', values: 1x49 }
    promql_expr_test:
      - eval_time: 5m
        expr: *firing
        exp_samples:
          - { labels: '{alertname="NetsyQuorumLost", job="netsy-3"}', value: 1 }
      - eval_time: 5m30s
        expr: *firing
        exp_samples:
          - { labels: '{alertname="NetsyNoPrimary", job="netsy"}', value: 1 }
          - { labels: '{alertname="NetsyQuorumLost", job="netsy-3"}', value: 1 }
      - eval_time: 15m
        expr: *firing
        exp_samples:
          - { labels: '{alertname="NetsyQuorumLost", job="netsy-3"}', value: 1 }

  - name: NetsyPrimaryLost
    # The Primary goes, another takes over; the alert ends by itself.
    interval: 30s
    input_series:
      - { series: 'up{job="netsy", instance="a"}', values: 1x9 0x69 }
      - { series: 'etcd_server_is_leader{job="netsy", instance="a"}', values: 1x9 _x69 }
      - { series: 'up{job="netsy", instance="b"}', values: 1x79 }
      - { series: 'etcd_server_is_leader{job="netsy", instance="b"}', values: 0x9 1x69 }
    promql_expr_test:
      - { eval_time: 5m30s, expr: *firing, exp_samples: [] }
      - eval_time: 6m
        expr: *firing
        exp_samples:
          - { labels: '{alertname="NetsyPrimaryLost", job="netsy"}', value: 1 }
      - eval_time: 25m
        expr: *firing
        exp_samples:
          - { labels: '{alertname="NetsyNodeDown", job="netsy"}', value: 1 }

  - name: NetsyNodeDown
    # A replica goes. Other jobs are none of ours.
    interval: 30s
    input_series:
      - { series: 'up{job="netsy", instance="a"}', values: 1x49 }
      - { series: 'etcd_server_is_leader{job="netsy", instance="a"}', values: 1x49 }
      - { series: 'up{job="netsy", instance="b"}', values: 1x9 0x19 1x19 }
      - { series: 'etcd_server_is_leader{job="netsy", instance="b"}', values: 0x9 _x19 0x19 }
      - { series: 'up{job="etcd", instance="a"}', values: 0x49 }
    promql_expr_test:
      - { eval_time: 6m30s, expr: *firing, exp_samples: [] }
      - eval_time: 7m
        expr: *firing
        exp_samples:
          - { labels: '{alertname="NetsyNodeDown", job="netsy"}', value: 1 }
      - { eval_time: 15m, expr: *firing, exp_samples: [] }

  - name: NetsyNoSpareNode
    # A node that is alone needs no receipts.
    interval: 30s
    input_series:
      - { series: 'netsy_primary_healthy_replicas{job="netsy", instance="a"}', values: 2x9 1x19 2x19 }
      - { series: 'netsy_primary_required_receipts{job="netsy", instance="a"}', values: 1x49 }
      - { series: 'netsy_primary_healthy_replicas{job="netsy-1", instance="a"}', values: 0x49 }
      - { series: 'netsy_primary_required_receipts{job="netsy-1", instance="a"}', values: 0x49 }
    promql_expr_test:
      - { eval_time: 9m30s, expr: *firing, exp_samples: [] }
      - eval_time: 10m
        expr: *firing
        exp_samples:
          - { labels: '{alertname="NetsyNoSpareNode", job="netsy"}', value: 1 }
      - { eval_time: 15m, expr: *firing, exp_samples: [] }

  - name: NetsyNodeNotReady
    # In another cluster a node is cut off from the others, which know a Primary.
    interval: 30s
    input_series:
      - { series: 'netsy_ready{job="netsy", instance="a"}', values: 1x9 0x19 1x19 }
      - { series: 'etcd_server_has_leader{job="netsy", instance="a"}', values: 1x49 }
      - { series: 'netsy_ready{job="netsy", instance="b"}', values: 1x49 }
      - { series: 'etcd_server_has_leader{job="netsy", instance="b"}', values: 1x49 }
      - { series: 'netsy_ready{job="netsy-2", instance="a"}', values: 1x49 }
      - { series: 'etcd_server_has_leader{job="netsy-2", instance="a"}', values: 1x9 0x19 1x19 }
      - { series: 'netsy_ready{job="netsy-2", instance="b"}', values: 1x49 }
      - { series: 'etcd_server_has_leader{job="netsy-2", instance="b"}', values: 1x49 }
    promql_expr_test:
      - { eval_time: 7m30s, expr: *firing, exp_samples: [] }
      - eval_time: 8m
        expr: *firing
        exp_samples:
          - { labels: '{alertname="NetsyNodeNotReady", job="netsy"}', value: 1 }
          - { labels: '{alertname="NetsyNodeNotReady", job="netsy-2"}', value: 1 }
      - { eval_time: 15m, expr: *firing, exp_samples: [] }

  - name: NetsyPrimaryChangesOften
    # A node that was the first of five to be restarted sees as many: that is nothing to wake up for.
    interval: 30s
    input_series:
      - { series: 'etcd_server_leader_changes_seen_total{job="netsy", instance="a"}', values: 0x9 1+1x7 8x77 }
      - { series: 'etcd_server_leader_changes_seen_total{job="netsy-2", instance="a"}', values: 4x4 0 1+1x4 5x79 }
    promql_expr_test:
      - { eval_time: 5m30s, expr: *firing, exp_samples: [] }
      - eval_time: 8m
        expr: *firing
        exp_samples:
          - { labels: '{alertname="NetsyPrimaryChangesOften", job="netsy"}', value: 1 }
      - { eval_time: 30m, expr: *firing, exp_samples: [] }

  - name: NetsyNodeRestarts
    interval: 30s
    input_series:
      - { series: 'process_start_time_seconds{job="netsy", instance="a"}', values: 100x9 300x3 420x3 540x99 }
      - { series: 'process_start_time_seconds{job="netsy", instance="b"}', values: 100x9 300x3 420x99 }
      - { series: 'process_start_time_seconds{job="web", instance="a"}', values: 100+30x99 }
    promql_expr_test:
      - { eval_time: 8m30s, expr: *firing, exp_samples: [] }
      - eval_time: 9m
        expr: *firing
        exp_samples:
          - { labels: '{alertname="NetsyNodeRestarts", job="netsy"}', value: 1 }
      - { eval_time: 40m, expr: *firing, exp_samples: [] }

  - name: NetsyCertificateNearlyExpired
    # Six days are left, then one; then it is renewed. One of another node is valid for a year.
    interval: 30s
    input_series:
      - { series: 'netsy_certificate_ttl_seconds{job="netsy", instance="a", certificate="server"}', values: 518400x9 86400x9 31536000x9 }
      - { series: 'netsy_certificate_ttl_seconds{job="netsy", instance="b", certificate="server"}', values: 31536000x29 }
    promql_expr_test:
      - eval_time: 4m30s
        expr: *firing
        exp_samples:
          - { labels: '{alertname="NetsyCertificateExpiresSoon", job="netsy"}', value: 1 }
      - eval_time: 5m
        expr: *firing
        exp_samples:
          - { labels: '{alertname="NetsyCertificateExpiresSoon", job="netsy"}', value: 1 }
          - { labels: '{alertname="NetsyCertificateNearlyExpired", job="netsy"}', value: 1 }
      - { eval_time: 10m, expr: *firing, exp_samples: [] }

  - name: NetsyCertificateExpiresSoon
    # Twenty days are much for a node's certificate, and 29 are little for a CA.
    interval: 30s
    input_series:
      - { series: 'netsy_certificate_ttl_seconds{job="netsy", instance="a", certificate="client"}', values: 1728000x19 }
      - { series: 'netsy_certificate_ttl_seconds{job="netsy", instance="a", certificate="ca"}', values: 2678400x9 2505600x9 }
    promql_expr_test:
      - { eval_time: 4m30s, expr: *firing, exp_samples: [] }
      - eval_time: 5m
        expr: *firing
        exp_samples:
          - { labels: '{alertname="NetsyCertificateExpiresSoon", job="netsy"}', value: 1 }

  - name: NetsyBucketDown
    # To another cluster the bucket answers now and then.
    interval: 30s
    input_series:
      - { series: 'netsy_object_storage_writes_total{job="netsy", instance="a", kind="chunk", result="success"}', values: 0+5x9 45x19 50+5x19 }
      - { series: 'netsy_object_storage_writes_total{job="netsy", instance="b", kind="elector", result="unavailable"}', values: 0x9 1+1x19 20x19 }
      - { series: 'netsy_object_storage_writes_total{job="netsy-2", instance="a", kind="chunk", result="success"}', values: 0+1x49 }
      - { series: 'netsy_object_storage_writes_total{job="netsy-2", instance="a", kind="chunk", result="unknown"}', values: 0+1x49 }
    promql_expr_test:
      - { eval_time: 7m, expr: *firing, exp_samples: [] }
      - eval_time: 8m
        expr: *firing
        exp_samples:
          - { labels: '{alertname="NetsyBucketDown", job="netsy"}', value: 1 }
      - { eval_time: 15m, expr: *firing, exp_samples: [] }

  - name: NetsyUnarchived
    interval: 30s
    input_series:
      - { series: 'netsy_primary_chunk_buffer_age_seconds{job="netsy", instance="a"}', values: 1x9 60+30x19 1x19 }
      - { series: 'netsy_primary_chunk_buffer_age_seconds{job="netsy-2", instance="a"}', values: 50x49 }
    promql_expr_test:
      - { eval_time: 6m, expr: *firing, exp_samples: [] }
      - eval_time: 6m30s
        expr: *firing
        exp_samples:
          - { labels: '{alertname="NetsyUnarchived", job="netsy"}', value: 1 }
      - { eval_time: 15m, expr: *firing, exp_samples: [] }

  - name: NetsyWritesWaitForBucket
    # A node that is alone always writes so, and a cluster that was told to.
    interval: 30s
    input_series:
      - { series: 'netsy_primary_write_path{job="netsy", instance="a", path="sync"}', values: 0x9 1x19 0x19 }
      - { series: 'netsy_info{job="netsy", instance="a", quorum_config="majority"}', values: 1x49 }
      - { series: 'netsy_elector_registered_nodes{job="netsy", instance="b"}', values: 3x49 }
      - { series: 'netsy_primary_write_path{job="netsy-1", instance="a", path="sync"}', values: 1x49 }
      - { series: 'netsy_info{job="netsy-1", instance="a", quorum_config="majority"}', values: 1x49 }
      - { series: 'netsy_elector_registered_nodes{job="netsy-1", instance="b"}', values: 1x49 }
      - { series: 'netsy_primary_write_path{job="netsy-2", instance="a", path="sync"}', values: 1x49 }
      - { series: 'netsy_info{job="netsy-2", instance="a", quorum_config="disabled"}', values: 1x49 }
      - { series: 'netsy_elector_registered_nodes{job="netsy-2", instance="b"}', values: 3x49 }
    promql_expr_test:
      - { eval_time: 9m30s, expr: *firing, exp_samples: [] }
      - eval_time: 10m
        expr: *firing
        exp_samples:
          - { labels: '{alertname="NetsyWritesWaitForBucket", job="netsy"}', value: 1 }
      - { eval_time: 15m, expr: *firing, exp_samples: [] }

  - name: NetsySnapshotOverdue
    # Where nothing is written there is nothing to make a snapshot of, and a node that joins there, as in the fourth cluster,
    # writes nothing either. A third cluster never had one.
    interval: 5m
    input_series:
      - { series: 'netsy_snapshot_age_seconds{job="netsy", instance="b"}', values: 0+300x79 0x9 }
      - { series: 'etcd_server_proposals_committed_total{job="netsy", instance="a"}', values: 0+500x89 }
      - { series: 'netsy_snapshot_age_seconds{job="netsy-2", instance="b"}', values: 0+300x89 }
      - { series: 'etcd_server_proposals_committed_total{job="netsy-2", instance="a"}', values: 9x89 }
      - { series: 'netsy_snapshot_age_seconds{job="netsy-3", instance="b"}', values: _x79 0x9 }
      - { series: 'process_start_time_seconds{job="netsy-3", instance="a"}', values: 0x89 }
      - { series: 'etcd_server_proposals_committed_total{job="netsy-3", instance="a"}', values: 0+500x89 }
      - { series: 'netsy_snapshot_age_seconds{job="netsy-4", instance="b"}', values: 0+300x89 }
      - { series: 'etcd_server_proposals_committed_total{job="netsy-4", instance="a"}', values: 900000x89 }
      - { series: 'etcd_server_proposals_committed_total{job="netsy-4", instance="c"}', values: _x49 0 900000x38 }
      - { series: 'netsy_snapshot_age_seconds{job="netsy-large", instance="b"}', values: 0+300x89 }
      - { series: 'etcd_server_proposals_committed_total{job="netsy-large", instance="a"}', values: 0+500x89 }
      - { series: 'etcd_mvcc_db_total_size_in_use_in_bytes{job="netsy-large", instance="a"}', values: 4e9x89 }
    promql_expr_test:
      - { eval_time: 6h10m, expr: *firing, exp_samples: [] }
      - eval_time: 6h15m
        expr: *firing
        exp_samples:
          - { labels: '{alertname="NetsySnapshotOverdue", job="netsy"}', value: 1 }
          - { labels: '{alertname="NetsySnapshotOverdue", job="netsy-3"}', value: 1 }
      - { eval_time: 6h40m, expr: *firing, exp_samples: [] }

  - name: NetsyBackgroundWorkFails
    # Two nodes hang in turn, one each half an hour. In another cluster all fails for an hour, as the bucket is away.
    interval: 5m
    input_series:
      - { series: 'netsy_background_failures_total{job="netsy", instance="a"}', values: 0x5 1x11 2x11 3x39 }
      - { series: 'netsy_background_failures_total{job="netsy", instance="b"}', values: 0x11 1x11 2x11 3x33 }
      - { series: 'netsy_background_failures_total{job="netsy-2", instance="a"}', values: 0x5 1+1x11 12x51 }
    promql_expr_test:
      - { eval_time: 179m30s, expr: *firing, exp_samples: [] }
      - eval_time: 180m
        expr: *firing
        exp_samples:
          - { labels: '{alertname="NetsyBackgroundWorkFails", job="netsy"}', value: 1 }
      - { eval_time: 250m, expr: *firing, exp_samples: [] }

  - name: NetsyNoSpace
    interval: 30s
    input_series:
      - { series: 'netsy_alarm{job="netsy", instance="a", alarm="NOSPACE"}', values: 0x9 1x19 0x19 }
    promql_expr_test:
      - { eval_time: 4m30s, expr: *firing, exp_samples: [] }
      - eval_time: 5m
        expr: *firing
        exp_samples:
          - { labels: '{alertname="NetsyNoSpace", job="netsy"}', value: 1 }
      - { eval_time: 15m, expr: *firing, exp_samples: [] }

  - name: NetsyCorrupt
    interval: 30s
    input_series:
      - { series: 'netsy_alarm{job="netsy", instance="a", alarm="CORRUPT"}', values: 0x9 1x19 0x19 }
    promql_expr_test:
      - { eval_time: 4m30s, expr: *firing, exp_samples: [] }
      - eval_time: 5m
        expr: *firing
        exp_samples:
          - { labels: '{alertname="NetsyCorrupt", job="netsy"}', value: 1 }
      - { eval_time: 15m, expr: *firing, exp_samples: [] }

  - name: NetsyDatabaseNearlyFull
    # A full etcd is not ours.
    interval: 30s
    input_series:
      - { series: 'etcd_mvcc_db_total_size_in_use_in_bytes{job="netsy", instance="a"}', values: 80x9 90x19 80x19 }
      - { series: 'etcd_server_quota_backend_bytes{job="netsy", instance="a"}', values: 100x49 }
      - { series: 'etcd_mvcc_db_total_size_in_use_in_bytes{job="etcd", instance="a"}', values: 95x49 }
      - { series: 'etcd_server_quota_backend_bytes{job="etcd", instance="a"}', values: 100x49 }
    promql_expr_test:
      - { eval_time: 9m30s, expr: *firing, exp_samples: [] }
      - eval_time: 10m
        expr: *firing
        exp_samples:
          - { labels: '{alertname="NetsyDatabaseNearlyFull", job="netsy"}', value: 1 }
      - { eval_time: 15m, expr: *firing, exp_samples: [] }

  - name: NetsyDiskNearlyFull
    interval: 30s
    input_series:
      - { series: 'netsy_disk_available_bytes{job="netsy", instance="a"}', values: 50x9 5x19 50x19 }
      - { series: 'netsy_disk_size_bytes{job="netsy", instance="a"}', values: 100x49 }
      - { series: 'netsy_disk_available_bytes{job="netsy", instance="b"}', values: 11x49 }
      - { series: 'netsy_disk_size_bytes{job="netsy", instance="b"}', values: 100x49 }
    promql_expr_test:
      - { eval_time: 9m30s, expr: *firing, exp_samples: [] }
      - eval_time: 10m
        expr: *firing
        exp_samples:
          - { labels: '{alertname="NetsyDiskNearlyFull", job="netsy"}', value: 1 }
      - { eval_time: 15m, expr: *firing, exp_samples: [] }

  - name: NetsyBacklogFillsDisk
    # From minute 10 to 40, a's backlog grows at a rate that fills its disk in about three hours. b has space for days,
    # and c's disk fills for another reason.
    interval: 30s
    input_series:
      - { series: 'netsy_compaction_backlog_bytes{job="netsy", instance="a"}', values: 0x20 1+1x59 0x40 }
      - { series: 'netsy_disk_available_bytes{job="netsy", instance="a"}', values: 360x20 359-1x59 300x40 }
      - { series: 'netsy_compaction_backlog_bytes{job="netsy", instance="b"}', values: 0x20 1+1x59 0x40 }
      - { series: 'netsy_disk_available_bytes{job="netsy", instance="b"}', values: 9000x20 8999-1x59 8940x40 }
      - { series: 'netsy_compaction_backlog_bytes{job="netsy", instance="c"}', values: 0x120 }
      - { series: 'netsy_disk_available_bytes{job="netsy", instance="c"}', values: 360-1x120 }
    promql_expr_test:
      - { eval_time: 16m, expr: *firing, exp_samples: [] }
      - eval_time: 20m
        expr: *firing
        exp_samples:
          - { labels: '{alertname="NetsyBacklogFillsDisk", job="netsy"}', value: 1 }
      - { eval_time: 42m, expr: *firing, exp_samples: [] }

  - name: NetsyPrefixNearlyFull
    interval: 1m
    input_series:
      - { series: 'netsy_prefix_quota_used_bytes{job="netsy", instance="a", prefix="/a/"}', values: 80x9 81x9 10x9 }
      - { series: 'netsy_prefix_quota_limit_bytes{job="netsy", instance="a", prefix="/a/"}', values: 100x29 }
    promql_expr_test:
      - { eval_time: 14m, expr: *firing, exp_samples: [] }
      - eval_time: 17m
        expr: *firing
        exp_samples:
          - { labels: '{alertname="NetsyPrefixNearlyFull", job="netsy"}', value: 1 }
      - { eval_time: 22m, expr: *firing, exp_samples: [] }

  - name: NetsyHistoryShortened
    interval: 5m
    input_series:
      - { series: 'netsy_history_shortened_total{job="netsy", instance="a"}', values: 0x2 1x90 }
    promql_expr_test:
      - { eval_time: 10m, expr: *firing, exp_samples: [] }
      - eval_time: 20m
        expr: *firing
        exp_samples:
          - { labels: '{alertname="NetsyHistoryShortened", job="netsy"}', value: 1 }
      - { eval_time: 7h, expr: *firing, exp_samples: [] }

  - name: NetsyDiskSlow
    # One disk of two begins to need more than half a second for each tenth sync.
    interval: 30s
    input_series:
      - { series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="netsy", instance="a", le="0.5"}', values: 0+10x9 99+9x59 }
      - { series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="netsy", instance="a", le="1"}', values: 0+10x69 }
      - { series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="netsy", instance="a", le="+Inf"}', values: 0+10x69 }
      - { series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="netsy", instance="b", le="0.5"}', values: 0+10x69 }
      - { series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="netsy", instance="b", le="1"}', values: 0+10x69 }
      - { series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="netsy", instance="b", le="+Inf"}', values: 0+10x69 }
    promql_expr_test:
      - { eval_time: 14m, expr: *firing, exp_samples: [] }
      - eval_time: 17m
        expr: *firing
        exp_samples:
          - { labels: '{alertname="NetsyDiskSlow", job="netsy"}', value: 1 }

  - name: NetsyConditionLasts
    # A member is away for a restart, a warning lasts, and then a problem lasts too.
    interval: 1m
    input_series:
      - { series: 'netsy_condition{job="netsy", instance="a", condition="member_absent", severity="problem"}', values: 1x9 0x34 }
      - { series: 'netsy_condition{job="netsy", instance="a", condition="peer_entry_dead", severity="warning"}', values: 1x44 }
      - { series: 'netsy_condition{job="netsy", instance="b", condition="rehearsal_failed", severity="problem"}', values: 0x19 1x24 }
    promql_expr_test:
      - { eval_time: 9m, expr: *firing, exp_samples: [] }
      - { eval_time: 34m, expr: *firing, exp_samples: [] }
      - eval_time: 35m
        expr: *firing
        exp_samples:
          - { labels: '{alertname="NetsyConditionLasts", job="netsy"}', value: 1 }

  - name: NetsyConditionLasts leaves a problem to its own alert
    # In `netsy`, other alerts report each problem. In `netsy-2`, one node lacks the bucket and two running voters lack a connection.
    interval: 1m
    input_series:
      - { series: 'netsy_condition{job="netsy", instance="a", condition="commits_lost", severity="problem"}', values: 1x20 }
      - { series: 'netsy_lost_commit_reports{job="netsy", instance="a"}', values: 1x20 }
      - { series: 'netsy_condition{job="netsy", instance="a", condition="bucket_unavailable", severity="problem"}', values: 1x20 }
      - { series: 'netsy_object_storage_writes_total{job="netsy", instance="a", result="unavailable"}', values: 0+1x20 }
      - { series: 'netsy_condition{job="netsy", instance="a", condition="voter_disconnected", severity="problem"}', values: 1x20 }
      - { series: 'up{job="netsy", instance="a"}', values: 1x20 }
      - { series: 'up{job="netsy", instance="b"}', values: 0x20 }
      - { series: 'netsy_condition{job="netsy-2", instance="a", condition="bucket_unavailable", severity="problem"}', values: 1x20 }
      - { series: 'netsy_condition{job="netsy-2", instance="a", condition="voter_disconnected", severity="problem"}', values: 1x20 }
      - { series: 'up{job="netsy-2", instance="a"}', values: 1x20 }
    promql_expr_test:
      - eval_time: 20m
        expr: *firing
        exp_samples:
          - { labels: '{alertname="NetsyCommittedWritesLost", job="netsy"}', value: 1 }
          - { labels: '{alertname="NetsyBucketDown", job="netsy"}', value: 1 }
          - { labels: '{alertname="NetsyNodeDown", job="netsy"}', value: 1 }
          - { labels: '{alertname="NetsyConditionLasts", job="netsy-2"}', value: 2 }

  - name: NetsySlowMember
    # One node is slow for a few minutes, and another one stays slow.
    interval: 1m
    input_series:
      - { series: 'netsy_slow_member{job="netsy", instance="a", reason="disk"}', values: 0x9 1x3 0x29 }
      - { series: 'netsy_slow_member{job="netsy", instance="b", reason="round_trip"}', values: 0x19 1x24 }
    promql_expr_test:
      - { eval_time: 30m, expr: *firing, exp_samples: [] }
      - eval_time: 40m
        expr: *firing
        exp_samples:
          - { labels: '{alertname="NetsySlowMember", job="netsy"}', value: 1 }

  - name: NetsyRequestsFail
    # What clients ask wrongly is no failure, and neither is a watch that ends.
    interval: 30s
    input_series:
      - { series: 'grpc_server_handled_total{job="netsy", grpc_type="unary", grpc_code="OK"}', values: 0+100x69 }
      - { series: 'grpc_server_handled_total{job="netsy", grpc_type="unary", grpc_code="Unavailable"}', values: 0x9 0+10x19 190x39 }
      - { series: 'grpc_server_handled_total{job="netsy-2", grpc_type="unary", grpc_code="OK"}', values: 0+100x69 }
      - { series: 'grpc_server_handled_total{job="netsy-2", grpc_type="unary", grpc_code="InvalidArgument"}', values: 0+50x69 }
      - { series: 'grpc_server_handled_total{job="netsy-2", grpc_type="bidi_stream", grpc_code="Unavailable"}', values: 0+50x69 }
    promql_expr_test:
      - { eval_time: 9m30s, expr: *firing, exp_samples: [] }
      - eval_time: 14m
        expr: *firing
        exp_samples:
          - { labels: '{alertname="NetsyRequestsFail", job="netsy"}', value: 1 }
      - { eval_time: 21m, expr: *firing, exp_samples: [] }

  - name: NetsyWritesSlow
    # Slow reads are not slow writes.
    interval: 30s
    input_series:
      - { series: 'etcd_server_request_duration_seconds_bucket{job="netsy", type="Put", success="true", le="1"}', values: 0+10x9 99+9x59 }
      - { series: 'etcd_server_request_duration_seconds_bucket{job="netsy", type="Put", success="true", le="2"}', values: 0+10x69 }
      - { series: 'etcd_server_request_duration_seconds_bucket{job="netsy", type="Put", success="true", le="+Inf"}', values: 0+10x69 }
      - { series: 'etcd_server_request_duration_seconds_bucket{job="netsy-2", type="Range", success="true", le="1"}', values: 0x69 }
      - { series: 'etcd_server_request_duration_seconds_bucket{job="netsy-2", type="Range", success="true", le="2"}', values: 0+10x69 }
      - { series: 'etcd_server_request_duration_seconds_bucket{job="netsy-2", type="Range", success="true", le="+Inf"}', values: 0+10x69 }
    promql_expr_test:
      - { eval_time: 14m, expr: *firing, exp_samples: [] }
      - eval_time: 17m
        expr: *firing
        exp_samples:
          - { labels: '{alertname="NetsyWritesSlow", job="netsy"}', value: 1 }

  - name: NetsyReplicaBehind
    interval: 30s
    input_series:
      - { series: 'netsy_primary_replica_lag_entries{job="netsy", instance="a", node_id="b"}', values: 0x9 20000x39 0x9 }
      - { series: 'netsy_primary_replica_lag_entries{job="netsy", instance="a", node_id="c"}', values: 0x9 20000x9 0x39 }
    promql_expr_test:
      - { eval_time: 14m30s, expr: *firing, exp_samples: [] }
      - eval_time: 15m
        expr: *firing
        exp_samples:
          - { labels: '{alertname="NetsyReplicaBehind", job="netsy"}', value: 1 }
      - { eval_time: 25m, expr: *firing, exp_samples: [] }

  - name: NetsyWatchersBehind
    interval: 30s
    input_series:
      - { series: 'etcd_debugging_mvcc_slow_watcher_total{job="netsy", instance="a"}', values: 0x9 1x39 0x9 }
      - { series: 'etcd_debugging_mvcc_slow_watcher_total{job="etcd", instance="a"}', values: 1x59 }
    promql_expr_test:
      - { eval_time: 19m30s, expr: *firing, exp_samples: [] }
      - eval_time: 20m
        expr: *firing
        exp_samples:
          - { labels: '{alertname="NetsyWatchersBehind", job="netsy"}', value: 1 }
      - { eval_time: 25m, expr: *firing, exp_samples: [] }

  - name: NetsyConnectionsRefused
    # A burst that is over is not told of.
    interval: 30s
    input_series:
      - { series: 'netsy_client_connections_refused_total{job="netsy", instance="a"}', values: 0x9 1+1x30 31x30 }
      - { series: 'netsy_client_connections_refused_total{job="netsy", instance="b"}', values: 0x9 50x61 }
    promql_expr_test:
      - { eval_time: 9m30s, expr: *firing, exp_samples: [] }
      - eval_time: 10m
        expr: *firing
        exp_samples:
          - { labels: '{alertname="NetsyConnectionsRefused", job="netsy"}', value: 1 }
      - { eval_time: 27m, expr: *firing, exp_samples: [] }

  - name: NetsyHandlerPanic
    interval: 30s
    input_series:
      - { series: 'netsy_handler_panics_total{job="netsy", instance="a"}', values: 0x9 1x149 }
    promql_expr_test:
      - { eval_time: 4m30s, expr: *firing, exp_samples: [] }
      - eval_time: 5m
        expr: *firing
        exp_samples:
          - { labels: '{alertname="NetsyHandlerPanic", job="netsy"}', value: 1 }
      - { eval_time: 70m, expr: *firing, exp_samples: [] }

  - name: NetsyBucketDamaged
    interval: 30s
    input_series:
      - { series: 'netsy_bucket_damaged{job="netsy", instance="a"}', values: 0x9 1x19 0x9 }
    promql_expr_test:
      - { eval_time: 9m30s, expr: *firing, exp_samples: [] }
      - eval_time: 10m
        expr: *firing
        exp_samples:
          - { labels: '{alertname="NetsyBucketDamaged", job="netsy"}', value: 1 }
      - { eval_time: 16m, expr: *firing, exp_samples: [] }

  - name: NetsyBucketNotRestorable
    interval: 30s
    input_series:
      - { series: 'netsy_bucket_verdict{job="netsy", instance="a", state="restorable"}', values: 1x9 0x19 1x9 }
      - { series: 'netsy_bucket_verdict{job="netsy", instance="a", state="stale"}', values: 0x9 1x4 0x24 }
      - { series: 'netsy_bucket_verdict{job="netsy", instance="a", state="unrestorable"}', values: 0x14 1x14 0x9 }
    promql_expr_test:
      - { eval_time: 9m30s, expr: *firing, exp_samples: [] }
      - eval_time: 10m
        expr: *firing
        exp_samples:
          - { labels: '{alertname="NetsyBucketNotRestorable", job="netsy"}', value: 1 }
      - { eval_time: 16m, expr: *firing, exp_samples: [] }

  - name: NetsyWrappingKeyFailing
    interval: 30s
    input_series:
      - { series: 'netsy_wrapping_keys_failing{job="netsy", instance="a"}', values: 0x9 1x19 0x9 }
    promql_expr_test:
      - { eval_time: 9m30s, expr: *firing, exp_samples: [] }
      - eval_time: 10m
        expr: *firing
        exp_samples:
          - { labels: '{alertname="NetsyWrappingKeyFailing", job="netsy"}', value: 1 }
      - { eval_time: 16m, expr: *firing, exp_samples: [] }

  - name: NetsyBucketIgnoresConditions
    interval: 30s
    input_series:
      - { series: 'netsy_bucket_conditions_ignored{job="netsy", instance="a"}', values: 0x9 1x19 0x9 }
    promql_expr_test:
      - { eval_time: 5m30s, expr: *firing, exp_samples: [] }
      - eval_time: 6m
        expr: *firing
        exp_samples:
          - { labels: '{alertname="NetsyBucketIgnoresConditions", job="netsy"}', value: 1 }
      - { eval_time: 16m, expr: *firing, exp_samples: [] }

  - name: NetsyBucketRepaired
    interval: 30s
    input_series:
      - { series: 'netsy_bucket_repairs_total{job="netsy", instance="a"}', values: 0x9 1x149 }
    promql_expr_test:
      - { eval_time: 4m30s, expr: *firing, exp_samples: [] }
      - eval_time: 5m
        expr: *firing
        exp_samples:
          - { labels: '{alertname="NetsyBucketRepaired", job="netsy"}', value: 1 }
      - { eval_time: 70m, expr: *firing, exp_samples: [] }

  - name: NetsyCommittedWritesLost
    interval: 30s
    input_series:
      - { series: 'netsy_lost_commit_reports{job="netsy", instance="a"}', values: 0x9 1x19 0x9 }
    promql_expr_test:
      - { eval_time: 4m30s, expr: *firing, exp_samples: [] }
      - eval_time: 5m
        expr: *firing
        exp_samples:
          - { labels: '{alertname="NetsyCommittedWritesLost", job="netsy"}', value: 1 }
      - { eval_time: 16m, expr: *firing, exp_samples: [] }

  - name: NetsyDatabaseDamaged
    # One node writes a report, then a second. The alert lasts until both are deleted.
    interval: 30s
    input_series:
      - { series: 'netsy_local_db_damage_reports{job="netsy", instance="a"}', values: 0x9 1x9 2x9 1x9 0x9 }
      - { series: 'netsy_local_db_damage_reports{job="netsy", instance="b"}', values: 0x49 }
    promql_expr_test:
      - { eval_time: 4m30s, expr: *firing, exp_samples: [] }
      - eval_time: 5m
        expr: *firing
        exp_samples:
          - { labels: '{alertname="NetsyDatabaseDamaged", job="netsy"}', value: 1 }
      - eval_time: 19m30s
        expr: *firing
        exp_samples:
          - { labels: '{alertname="NetsyDatabaseDamaged", job="netsy"}', value: 1 }
      - { eval_time: 20m, expr: *firing, exp_samples: [] }

  - name: NetsyStateDigestMismatch
    # Two nodes disagree for ten minutes. In another cluster, the mismatch is resolved within two.
    interval: 30s
    input_series:
      - { series: 'netsy_state_digest_mismatch{job="netsy", instance="a"}', values: 0x9 1x19 0x9 }
      - { series: 'netsy_state_digest_mismatch{job="netsy", instance="b"}', values: 0x9 1x19 0x9 }
      - { series: 'netsy_state_digest_mismatch{job="netsy-2", instance="a"}', values: 0x9 1x3 0x25 }
    promql_expr_test:
      - { eval_time: 6m30s, expr: *firing, exp_samples: [] }
      - eval_time: 7m
        expr: *firing
        exp_samples:
          - { labels: '{alertname="NetsyStateDigestMismatch", job="netsy"}', value: 2 }
      - { eval_time: 15m, expr: *firing, exp_samples: [] }

  - name: NetsyBackupLagging
    # A store is out for ten minutes. Another follower recovers within one.
    interval: 30s
    input_series:
      - { series: 'netsy_backup_lag_seconds{job="backup", instance="a"}', values: 3x9 33+30x19 3x9 }
      - { series: 'netsy_backup_lag_seconds{job="backup-2", instance="a"}', values: 3x9 33 63 3x27 }
    promql_expr_test:
      - { eval_time: 6m30s, expr: *firing, exp_samples: [] }
      - eval_time: 7m
        expr: *firing
        exp_samples:
          - { labels: '{alertname="NetsyBackupLagging", job="backup"}', value: 1 }
      - { eval_time: 15m, expr: *firing, exp_samples: [] }

  - name: NetsyBackupHasGap
    # One follower skips revisions after five minutes. Another never does.
    interval: 1m
    input_series:
      - { series: 'netsy_backup_gap_timestamp_seconds{job="backup", instance="a"}', values: 0x4 300x70 }
      - { series: 'netsy_backup_gap_timestamp_seconds{job="backup-2", instance="a"}', values: 0x75 }
    promql_expr_test:
      - { eval_time: 4m, expr: *firing, exp_samples: [] }
      - eval_time: 6m
        expr: *firing
        exp_samples:
          - { labels: '{alertname="NetsyBackupHasGap", job="backup"}', value: 1 }
      - { eval_time: 67m, expr: *firing, exp_samples: [] }

  - name: NetsyBackupFollowerDown
    # One follower is gone for ten minutes. Another moves to a new address.
    interval: 30s
    input_series:
      - { series: 'netsy_backup_lag_seconds{job="backup", instance="a"}', values: 3x9 stale _x19 3x9 }
      - { series: 'netsy_backup_lag_seconds{job="backup-2", instance="a"}', values: 3x9 stale }
      - { series: 'netsy_backup_lag_seconds{job="backup-2", instance="b"}', values: _x12 3x27 }
    promql_expr_test:
      - { eval_time: 6m30s, expr: *firing, exp_samples: [] }
      - eval_time: 7m
        expr: *firing
        exp_samples:
          - { labels: '{alertname="NetsyBackupFollowerDown", job="backup"}', value: 1 }
      - { eval_time: 15m, expr: *firing, exp_samples: [] }
