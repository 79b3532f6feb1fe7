# What the Go program Netsy calls otherwise, under its names, so that dashboards made for that one show these clusters, too.
# What both call the same needs no rule, and docs/reference/metrics.md says where to look for the rest. The first netsy's `result` of client
# requests is `grpc_code` here.
groups:
  - name: netsy-go-names
    rules:
      - record: netsy_committed_revision
        expr: etcd_debugging_mvcc_current_revision{job=~".*netsy.*"}
      - record: netsy_latest_revision
        expr: etcd_debugging_mvcc_current_revision{job=~".*netsy.*"}
      - record: netsy_compaction_revision
        expr: etcd_debugging_mvcc_compact_revision{job=~".*netsy.*"}
      - record: netsy_watchers
        expr: etcd_debugging_mvcc_watch_stream_total{job=~".*netsy.*"}
      - record: netsy_watches
        expr: etcd_debugging_mvcc_watcher_total{job=~".*netsy.*"}
      - record: netsy_process_start_time_seconds
        expr: process_start_time_seconds{job=~".*netsy.*"}
      - record: netsy_client_requests_total
        expr: sum without (grpc_type, grpc_service, grpc_method) (grpc_server_handled_total{job=~".*netsy.*", grpc_method="Range"})
        labels: { kind: range }
      - record: netsy_client_request_duration_seconds_bucket
        expr: sum without (grpc_type, grpc_service, grpc_method) (grpc_server_handling_seconds_bucket{job=~".*netsy.*", grpc_method="Range"})
        labels: { kind: range }
      - record: netsy_client_request_duration_seconds_sum
        expr: sum without (grpc_type, grpc_service, grpc_method) (grpc_server_handling_seconds_sum{job=~".*netsy.*", grpc_method="Range"})
        labels: { kind: range }
      - record: netsy_client_request_duration_seconds_count
        expr: sum without (grpc_type, grpc_service, grpc_method) (grpc_server_handling_seconds_count{job=~".*netsy.*", grpc_method="Range"})
        labels: { kind: range }
      - record: netsy_client_requests_total
        expr: sum without (grpc_type, grpc_service, grpc_method) (grpc_server_handled_total{job=~".*netsy.*", grpc_method="RangeStream"})
        labels: { kind: range_stream }
      - record: netsy_client_request_duration_seconds_bucket
        expr: sum without (grpc_type, grpc_service, grpc_method) (grpc_server_handling_seconds_bucket{job=~".*netsy.*", grpc_method="RangeStream"})
        labels: { kind: range_stream }
      - record: netsy_client_request_duration_seconds_sum
        expr: sum without (grpc_type, grpc_service, grpc_method) (grpc_server_handling_seconds_sum{job=~".*netsy.*", grpc_method="RangeStream"})
        labels: { kind: range_stream }
      - record: netsy_client_request_duration_seconds_count
        expr: sum without (grpc_type, grpc_service, grpc_method) (grpc_server_handling_seconds_count{job=~".*netsy.*", grpc_method="RangeStream"})
        labels: { kind: range_stream }
      - record: netsy_client_requests_total
        expr: sum without (grpc_type, grpc_service, grpc_method) (grpc_server_handled_total{job=~".*netsy.*", grpc_method="Txn"})
        labels: { kind: txn }
      - record: netsy_client_request_duration_seconds_bucket
        expr: sum without (grpc_type, grpc_service, grpc_method) (grpc_server_handling_seconds_bucket{job=~".*netsy.*", grpc_method="Txn"})
        labels: { kind: txn }
      - record: netsy_client_request_duration_seconds_sum
        expr: sum without (grpc_type, grpc_service, grpc_method) (grpc_server_handling_seconds_sum{job=~".*netsy.*", grpc_method="Txn"})
        labels: { kind: txn }
      - record: netsy_client_request_duration_seconds_count
        expr: sum without (grpc_type, grpc_service, grpc_method) (grpc_server_handling_seconds_count{job=~".*netsy.*", grpc_method="Txn"})
        labels: { kind: txn }
      - record: netsy_primary_write_transactions_total
        expr: netsy_primary_write_duration_seconds_count
      - record: netsy_replica_proxy_requests_total
        expr: netsy_replica_proxy_request_duration_seconds_count
      - record: netsy_primary_compactions_total
        expr: netsy_compaction_duration_seconds_count
      - record: netsy_primary_snapshot_creations_total
        expr: netsy_snapshot_creation_duration_seconds_count
      - record: netsy_primary_snapshot_creation_duration_seconds_bucket
        expr: netsy_snapshot_creation_duration_seconds_bucket
      - record: netsy_primary_snapshot_creation_duration_seconds_sum
        expr: netsy_snapshot_creation_duration_seconds_sum
      - record: netsy_primary_snapshot_creation_duration_seconds_count
        expr: netsy_snapshot_creation_duration_seconds_count
      - record: netsy_primary_snapshot_age_seconds
        expr: netsy_snapshot_age_seconds
      - record: netsy_primary_quorum_rollbacks_total
        expr: netsy_primary_late_quorums_total
        labels: { reason: receipt_timeout }
      - record: netsy_primary_chunk_buffer_flushes_total
        expr: netsy_chunks_total
        labels: { result: success }
      - record: netsy_primary_chunk_buffer_flush_duration_seconds_bucket
        expr: netsy_chunk_create_duration_seconds_bucket
        labels: { result: success }
      - record: netsy_primary_chunk_buffer_flush_duration_seconds_sum
        expr: netsy_chunk_create_duration_seconds_sum
        labels: { result: success }
      - record: netsy_primary_chunk_buffer_flush_duration_seconds_count
        expr: netsy_chunk_create_duration_seconds_count
        labels: { result: success }
      - record: netsy_elector_primary_election_failures_total
        expr: sum without (result) (netsy_elector_primary_elections_total{result!="success"})
      - record: netsy_retries_total
        expr: sum without (kind) (netsy_object_storage_retries_total)
        labels: { operation: object_storage_write }
      - record: netsy_primary_snapshot_cleanup_runs_total
        expr: netsy_clean_up_duration_seconds_count
      - record: netsy_primary_snapshot_cleanup_duration_seconds_bucket
        expr: netsy_clean_up_duration_seconds_bucket
      - record: netsy_primary_snapshot_cleanup_duration_seconds_sum
        expr: netsy_clean_up_duration_seconds_sum
      - record: netsy_primary_snapshot_cleanup_duration_seconds_count
        expr: netsy_clean_up_duration_seconds_count
      - record: netsy_primary_snapshot_cleanup_chunks_deleted_total
        expr: sum without (kind, result) (netsy_object_storage_deletes_total{kind="chunk", result="success"})
      - record: netsy_primary_snapshot_cleanup_chunks_failed_total
        expr: sum without (kind, result) (netsy_object_storage_deletes_total{kind="chunk", result!="success"})
      - record: netsy_loading_stage_duration_seconds_bucket
        expr: netsy_log_read_duration_seconds_bucket
        labels: { stage: backfill }
      - record: netsy_loading_stage_duration_seconds_sum
        expr: netsy_log_read_duration_seconds_sum
        labels: { stage: backfill }
      - record: netsy_loading_stage_duration_seconds_count
        expr: netsy_log_read_duration_seconds_count
        labels: { stage: backfill }
      - record: netsy_node_registration_duration_seconds_bucket
        expr: netsy_object_storage_write_duration_seconds_bucket{kind="node"}
      - record: netsy_node_registration_duration_seconds_sum
        expr: netsy_object_storage_write_duration_seconds_sum{kind="node"}
      - record: netsy_node_registration_duration_seconds_count
        expr: netsy_object_storage_write_duration_seconds_count{kind="node"}
