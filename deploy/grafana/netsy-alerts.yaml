# Alerts on netsy clusters. A cluster is what has the same `job` and, where there are namespaces, the same `namespace`.
#
# Everything that other programs serve, too (`up`, `etcd_…`, `grpc_…`, `process_…`), is asked for with job=~".*netsy.*":
# replace that where the job is called otherwise (README.md). `critical` is worth waking somebody; `warning` can wait for
# the morning. `runbook` is a page of this repository. `testing/deploy/grafana/check` tests each alert.
groups:
  - name: netsy-cluster
    rules:
      - alert: NetsyClusterDown
        # The second half: pods that are gone, or wait for a machine, are no targets any more, and have no `up` that could be 0.
        expr: >-
          max by (namespace, job) (up{job=~".*netsy.*"}) == 0
          or (
            max by (namespace, job) (last_over_time(up{job=~".*netsy.*"}[1h]))
            unless max by (namespace, job) (up{job=~".*netsy.*"})
          )
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.job }}: no node responds"
          description: >-
            Prometheus reaches no node of the cluster, or has had no targets for up to an hour: on Kubernetes, all pods
            are gone or pending. A node that is waiting for object storage at startup also counts as down.
          action: >-
            Check whether the processes are running, and read the end of their logs. If they are, /readyz on the health
            port reports what a node is waiting for. Start the nodes with their existing data directories, which may
            hold the only copy of the last acknowledged writes.
          runbook: docs/runbooks.md#netsyclusterdown

      - alert: NetsyQuorumLost
        expr: max by (namespace, job) (netsy_quorum_missing_voters) > 0
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.job }}: quorum lost, {{ $value }} more voters must come back"
          description: >-
            Too many nodes are down to determine the last acknowledged write. Writes and linearizable reads block;
            serializable reads are served.
          action: >-
            Start the missing nodes with their existing data directories; `netsy member list` and /health name them.
            Only if their disks are permanently lost: `netsy recover --lost NODE,…` reports the possible data loss and,
            once confirmed, continues without them.
          runbook: docs/runbooks.md#netsyquorumlost

      - alert: NetsyCommittedWritesLost
        expr: netsy_lost_commit_reports > 0
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.job }}: committed writes were lost; {{ $labels.instance }} has a copy"
          description: >-
            The cluster continued without writes that it had committed, typically because a voter was restored from a disk image.
            This node quarantined its database, which holds them, and rejoined.
          action: >-
            Follow lost-commits-*.txt in the node's data directory to recover the writes. Delete that file to clear the alert.
          runbook: docs/runbooks.md#netsycommittedwriteslost

      - alert: NetsyNoPrimary
        expr: >-
          max by (namespace, job) (etcd_server_has_leader{job=~".*netsy.*"}) == 0
          unless on (namespace, job) max by (namespace, job) (netsy_quorum_missing_voters) > 0
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.job }}: no Primary"
          description: >-
            No reachable node knows a Primary, and none reports quorum loss. Writes and linearizable reads block. An
            election takes seconds; a longer one is usually waiting for object storage.
          action: >-
            /health on a node's health port reports what it is waiting for. Check whether NetsyBucketDown is firing, and
            whether the nodes can reach each other's peer ports.
          runbook: docs/runbooks.md#netsynoprimary

      - alert: NetsyPrimaryLost
        expr: >-
          up{job=~".*netsy.*"} == 0
          and on (namespace, job, instance) last_over_time(etcd_server_is_leader{job=~".*netsy.*"}[15m]) == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.job }}: {{ $labels.instance }} was Primary and is not responding"
          description: >-
            Unless it shut down gracefully, which transfers leadership first, writes stalled until a new Primary was
            elected. In-flight writes returned Unavailable and may or may not have committed. If NetsyNoPrimary or
            NetsyQuorumLost is firing, there is no new Primary yet.
          action: >-
            Find out why the node went down: check the end of its log (`drain_begun` marks a graceful shutdown), the
            kernel log (out of memory) and the machine. Restart it with its data directory.
          runbook: docs/runbooks.md#netsyprimarylost

      - alert: NetsyNodeDown
        expr: up{job=~".*netsy.*"} == 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.job }}: {{ $labels.instance }} is not responding"
          description: >-
            Prometheus cannot reach the node. The others keep serving while they have a quorum; after
            `elector.deregistration_timeout` (off in etcd mode) they no longer count its vote.
          action: >-
            Check whether the process is running, and read the end of its log. Restart it; if its disk is lost, use an
            empty data directory, and it restores from its peers or the bucket. To retire it, run `netsy member remove
            NAME` and remove it from Prometheus' targets.
          runbook: docs/runbooks.md#netsynodedown

      - alert: NetsyNoSpareNode
        expr: >-
          max by (namespace, job) (netsy_primary_healthy_replicas - netsy_primary_required_receipts) <= 0
          and on (namespace, job) max by (namespace, job) (netsy_primary_required_receipts) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.job }}: losing one more node loses the quorum"
          description: >-
            The Primary has only as many healthy replicas as each write needs. If a replica fails, writes wait for
            object storage; if the Primary fails, they may stop. A two-node cluster is always in this state, as is a
            three-node cluster with `quorum` 2.
          action: >-
            Restart the missing node, or start another with the cluster file (in etcd mode, after `etcdctl member add`):
            it joins, catches up and becomes a voter. `netsy member list` shows the members.
          runbook: docs/runbooks.md#netsynosparenode

      - alert: NetsyNodeNotReady
        # The second: a node that does not reach the others finds nothing wrong with itself, and serves nobody.
        expr: netsy_ready * etcd_server_has_leader{job=~".*netsy.*"} == 0
        for: 3m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.job }}: {{ $labels.instance }} is up but not ready"
          description: >-
            The node is running but cannot serve requests, so load balancers and Kubernetes send it none.
          action: >-
            Request /readyz on its health port: the failing check gives the reason.
          runbook: docs/runbooks.md#netsynodenotready

      - alert: NetsyPrimaryChangesOften
        expr: >-
          max by (namespace, job) (increase(etcd_server_leader_changes_seen_total{job=~".*netsy.*"}[15m])) > 6
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.job }}: {{ $value | humanize }} Primary changes in 15 minutes"
          description: >-
            Each change pauses writes briefly and fails in-flight requests. A rolling restart of five nodes causes at
            most five.
          action: >-
            Check for node restarts (NetsyNodeRestarts), for disk or CPU saturation that delays heartbeats, and for
            packet loss between nodes. The Elector logs the reason for each election.
          runbook: docs/runbooks.md#netsyprimarychangesoften

      - alert: NetsyNodeRestarts
        expr: changes(process_start_time_seconds{job=~".*netsy.*"}[30m]) > 2
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.job }}: {{ $labels.instance }} started {{ $value }} times in 30 minutes"
          description: >-
            The process keeps exiting. A node exits when it can no longer trust its data or after a panic. It can also
            be killed for running out of memory or by a liveness probe.
          action: >-
            Read the last lines of its log before the latest start, which give the reason, and the kernel log.
          runbook: docs/runbooks.md#netsynoderestarts

  - name: netsy-conditions
    rules:
      - alert: NetsyConditionLasts
        # The first clause omits the problems that other alerts report. Two of those alerts miss a case: one node that lacks
        # the bucket, and two running voters that lack a connection.
        expr: >-
          max by (namespace, job, condition) (netsy_condition{severity="problem",
            condition!~"bucket_damaged|bucket_ignores_conditions|bucket_metadata_damaged|bucket_moved|bucket_unavailable|bucket_unchecked",
            condition!~"data_key_unusable|uploads_late|wrapping_key_failing",
            condition!~"alarm_active|database_damaged|database_quarantined|digest_mismatch|disk_full|node_stalled|quota_refusing",
            condition!~"commits_lost|primary_missing|quorum_late|quorum_lost|voter_disconnected"}) > 0
          or (
            max by (namespace, job, condition) (netsy_condition{condition="bucket_unavailable"}) > 0
            unless on (namespace, job) ALERTS{job=~".*netsy.*", alertname="NetsyBucketDown"}
          )
          or (
            max by (namespace, job, condition) (netsy_condition{condition="voter_disconnected"}) > 0
            unless on (namespace, job) up{job=~".*netsy.*"} == 0
          )
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.job }}: a node reports {{ $labels.condition }}"
          description: >-
            The cluster serves now, but would not survive some restart or failover.
          action: >-
            Keep the nodes running. `netsy status` names the node, the cause and the remedy.
          runbook: docs/runbooks.md#netsyconditionlasts

  - name: netsy-certificates
    rules:
      - alert: NetsyCertificateNearlyExpired
        expr: >-
          min by (namespace, job, certificate) (netsy_certificate_ttl_seconds) < 2 * 86400
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.job }}: a node's {{ $labels.certificate }} certificate expires in {{ $value | humanizeDuration }}"
          description: >-
            After that, new connections fail: client connections for `server`, and peer connections for either `server`
            or `client`. Once the CA (`ca`) expires, nodes and clients refuse its certificates. Open connections are unaffected.
          action: >-
            Install a new certificate: nodes reload it within seconds, without a restart. The dashboard shows which node
            is affected.
          runbook: docs/runbooks.md#netsycertificatenearlyexpired

      - alert: NetsyCertificateExpiresSoon
        expr: >-
          min by (namespace, job, certificate) (netsy_certificate_ttl_seconds) < 7 * 86400
          or min by (namespace, job, certificate) (netsy_certificate_ttl_seconds{certificate="ca"}) < 30 * 86400
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.job }}: a node's {{ $labels.certificate }} certificate expires in {{ $value | humanizeDuration }}"
          description: >-
            The certificate has not been renewed. The alert fires earlier for a CA, because all nodes and clients need
            the new one. During a CA rotation, the old CA counts for as long as it is in `ca.crt`.
          action: >-
            Check why cert-manager, or whatever renews certificates, has not done so, and whether the log has
            `certificates_rejected`. To renew manually, use `netsy certs`.
          runbook: docs/runbooks.md#netsycertificateexpiressoon

  - name: netsy-bucket
    rules:
      - alert: NetsyBucketDown
        expr: >-
          sum by (namespace, job) (
            increase(netsy_object_storage_writes_total{result=~"unknown|unavailable|refused"}[2m])
          ) > 0
          unless on (namespace, job) sum by (namespace, job) (
            increase(netsy_object_storage_writes_total{result=~"success|conflict"}[2m])
          ) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.job }}: writes to object storage are failing"
          description: >-
            No write to the bucket has succeeded for two minutes, and some failed. With a quorum the cluster keeps
            serving, but new writes are only on the nodes' disks, no node can start, and writes that need the bucket
            (`quorum` 0, or a late quorum) block. There is no failover meanwhile: if the Primary fails, writes stop until
            the store recovers.
          action: >-
            The Primary logs the store's response. If there is none, check the store's status page, the network and DNS.
            If it is a rejection, check the credentials and the bucket's policy, encryption key and quota. Do not
            restart nodes until the store recovers.
          runbook: docs/runbooks.md#netsybucketdown

      - alert: NetsyBucketDamaged
        expr: max by (namespace, job) (netsy_bucket_damaged) > 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.job }}: the bucket is damaged and not repaired"
          description: >-
            An object that a restore reads is missing or damaged, and the Primary has not replaced it with a snapshot yet. The
            nodes' disks may hold the only complete copy of the data.
          action: >-
            Keep the nodes running and keep their disks. In the Primary's log, `bucket_damaged` names the object and
            `bucket_repair_failed` says what blocks the repair.
          runbook: docs/runbooks.md#netsybucketdamaged

      - alert: NetsyBucketNotRestorable
        # NetsyUnarchived covers the state "behind".
        expr: max by (namespace, job) (netsy_bucket_verdict{state=~"stale|unrestorable"}) > 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.job }}: a new node may be unable to restore the cluster"
          description: >-
            An object is missing or damaged, no wrapping key unwraps the data key, or the bucket could not be checked for ten
            minutes. The nodes' disks may hold the only usable copy of the data, and a node may not start again.
          action: >-
            Keep the nodes running and keep their disks. `netsy status --check` on each node names the cause. Put back the
            object, key file, key or credentials; the alert clears within a minute.
          runbook: docs/runbooks.md#netsybucketnotrestorable

      - alert: NetsyWrappingKeyFailing
        expr: netsy_wrapping_keys_failing > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: a wrapping key does not unwrap the data key"
          description: >-
            A key file was replaced, a key was disabled or scheduled for deletion, or the node's credentials have expired.
            The node serves with the data key in its memory, but needs a wrapping key to start.
          action: >-
            `wrapping_key_failed` in the node's log names the key and the error. Restore it, or run `netsy keys rewrap` if
            the key is new. Do not restart the node unless another key works.
          runbook: docs/runbooks.md#netsywrappingkeyfailing

      - alert: NetsyBucketIgnoresConditions
        expr: max by (namespace, job) (netsy_bucket_conditions_ignored) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.job }}: the object store ignores write conditions"
          description: >-
            A create-only write replaced an existing object. A failover can lose writes, and no node can restart. On Ceph
            and Hetzner, enabling versioning causes this.
          action: >-
            Keep the nodes running and keep their disks. Read `bucket_conditions_ignored` in the Primary's log, and move
            the cluster to a bucket that enforces conditions.
          runbook: docs/runbooks.md#netsybucketignoresconditions

      - alert: NetsyBucketRepaired
        # Not increase(): a repair at startup can precede the first scrape.
        expr: >-
          netsy_bucket_repairs_total > 0
          unless netsy_bucket_repairs_total == netsy_bucket_repairs_total offset 1h
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.job }}: damage to the bucket was repaired"
          description: >-
            An object was deleted or changed, and a new snapshot replaced it. The same damage while the cluster is stopped could
            lose data.
          action: >-
            Find the object in the log event `bucket_damaged`. Check the bucket's lifecycle rules and who else can write to it.
          runbook: docs/runbooks.md#netsybucketrepaired

      - alert: NetsyUnarchived
        expr: max by (namespace, job) (netsy_primary_chunk_buffer_age_seconds) > 60
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.job }}: writes of the last {{ $value | humanizeDuration }} are not in object storage"
          description: >-
            They exist only on the disks of the nodes that acknowledged them. About one second is normal
            (`replication.chunk_buffer.threshold_age`).
          action: >-
            If NetsyBucketDown is firing, follow that alert. Otherwise uploads cannot keep up: compare the write rate
            with the upload latency on the dashboard. Meanwhile, do not kill nodes or delete disks.
          runbook: docs/runbooks.md#netsyunarchived

      - alert: NetsyWritesWaitForBucket
        expr: >-
          netsy_primary_write_path{path="sync"} == 1
          and on (namespace, job) max by (namespace, job) (netsy_elector_registered_nodes) > 1
          and on (namespace, job, instance) netsy_info{quorum_config!="disabled"}
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.job }}: writes are committing through the bucket instead of the quorum"
          description: >-
            Too few replicas acknowledge writes in time, so each write waits for its upload. This is slower, and fails
            if the bucket is unavailable.
          action: >-
            Find the lagging or unresponsive replica on the dashboard. Check its disk, its CPU and its network path to
            the Primary.
          runbook: docs/runbooks.md#netsywriteswaitforbucket

      - alert: NetsySnapshotOverdue
        # The second: a cluster that never had a snapshot has no age of one. Then its oldest process tells since when, at least.
        # What was written is told by the cluster's newest entry: a node that joins goes from none to all of them.
        # A large database is due after an hour for every 256 MiB.
        expr: >-
          (
            min by (namespace, job) (netsy_snapshot_age_seconds)
            or max by (namespace, job) (time() - process_start_time_seconds{job=~".*netsy.*"})
          ) > 6 * 3600
          and on (namespace, job)
          max by (namespace, job) (etcd_server_proposals_committed_total{job=~".*netsy.*"})
          - max by (namespace, job) (etcd_server_proposals_committed_total{job=~".*netsy.*"} offset 6h) > 20000
          unless on (namespace, job)
          min by (namespace, job) (netsy_snapshot_age_seconds)
          < 2 * 3600 * max by (namespace, job) (etcd_mvcc_db_total_size_in_use_in_bytes{job=~".*netsy.*"}) / 2^28
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.job }}: no snapshot for {{ $value | humanizeDuration }}"
          description: >-
            More has been written than normally triggers a snapshot (`snapshot.threshold_records`).
            An empty node must replay the whole log since the last snapshot, and the object log keeps growing.
          action: >-
            Find the error in the log of the node that writes snapshots. Restarting that node moves the task to another.
          runbook: docs/runbooks.md#netsysnapshotoverdue

      - alert: NetsyBackgroundWorkFails
        # Work that hangs is given up after ten minutes or more, and another node is to do it then: failures may be that far apart,
        # and each on another node.
        expr: sum by (namespace, job) (increase(netsy_background_failures_total[1h])) > 0
        for: 150m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.job }}: background tasks keep failing"
          description: >-
            Snapshots, segment merges or garbage collection fail and are retried. Clients are unaffected, but the bucket
            grows and nodes take longer to start.
          action: >-
            The dashboard shows the affected nodes. Their logs name the object and the store's response; the usual cause
            is a missing list or delete permission.
          runbook: docs/runbooks.md#netsybackgroundworkfails

  - name: netsy-backup
    rules:
      - alert: NetsyBackupLagging
        expr: netsy_backup_lag_seconds > 10
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.job }}: the backup is {{ $value | humanizeDuration }} behind the bucket"
          description: >-
            `netsy backup --follow` normally stays within 10 s. Losing the first bucket now would lose the writes since.
            A new follower lags until it has copied the history.
          action: >-
            Read the follower's standard error, which names the store that fails. If none does, compare the cluster's
            write rate with the bandwidth between the follower and both stores.
          runbook: docs/runbooks.md#netsybackuplagging

      - alert: NetsyBackupFollowerDown
        expr: >-
          max by (namespace, job) (last_over_time(netsy_backup_lag_seconds[1d]))
          unless max by (namespace, job) (netsy_backup_lag_seconds)
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.job }}: the backup's follower is not responding"
          description: >-
            A follower that was scraped within the last day is gone, so the backup may no longer advance.
          action: >-
            Read the end of its standard error, and start it again. It resumes where the backup ends.
          runbook: docs/runbooks.md#netsybackupfollowerdown

      - alert: NetsyBackupHasGap
        expr: netsy_backup_gap_timestamp_seconds > 0 and time() - netsy_backup_gap_timestamp_seconds < 3600
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.job }}: the backup's history has a new gap"
          description: >-
            The source no longer had the revisions after the backup's end. The backup has the latest state, but cannot
            restore the points in the gap.
          action: >-
            Run `netsy verify` on the backup, which lists the missing revisions. If the cluster has moved, run
            `netsy backup` once on its old bucket.
          runbook: docs/runbooks.md#netsybackuphasgap

  - name: netsy-disk
    rules:
      - alert: NetsyNoSpace
        expr: max by (namespace, job) (netsy_alarm{alarm="NOSPACE"}) > 0
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.job }}: the database is full, writes are refused"
          description: >-
            The database reached `limits.db_bytes_max`. Reads and deletes are served; writes that add data are rejected
            until the alarm is disarmed or clears itself.
          action: >-
            Delete unneeded keys and compact (`etcdctl compact REVISION`), or raise `limits.db_bytes_max`. Then run
            `etcdctl alarm disarm`.
          runbook: docs/runbooks.md#netsynospace

      - alert: NetsyCorrupt
        expr: max by (namespace, job) (netsy_alarm{alarm="CORRUPT"}) > 0
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.job }}: alarm CORRUPT is active"
          description: >-
            A client raised the alarm, either manually or through a tool that found different data on the nodes. All
            writes are rejected.
          action: >-
            Compare the nodes (`etcdctl endpoint hashkv --cluster`). Stop the one that differs, move its data directory
            away and keep it, and start the node empty: it restores from its peers. Then run `etcdctl alarm disarm`.
            Please report it.
          runbook: docs/runbooks.md#netsycorrupt

      - alert: NetsyDatabaseDamaged
        expr: netsy_local_db_damage_reports > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.job }}: {{ $labels.instance }} found its local database damaged"
          description: >-
            The node quarantined the database and rebuilt it. A failing disk is the likely cause, and can damage the new one too.
          action: >-
            Read damaged-*.txt in the node's data directory, and check the disk and the kernel log. Delete that file to clear
            the alert.
          runbook: docs/runbooks.md#netsydatabasedamaged

      - alert: NetsyStateDigestMismatch
        expr: netsy_state_digest_mismatch > 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.job }}: the state digest of {{ $labels.instance }} differs from another node's"
          description: >-
            Nodes hold different data, and no majority identifies the damaged one. Reads can differ by node. Snapshots are
            withheld, so that the damage does not reach the bucket.
          action: >-
            Keep every node's data directory. Start any stopped nodes, so that a majority can identify the damaged one.
            Otherwise follow the runbook.
          runbook: docs/runbooks.md#netsystatedigestmismatch

      - alert: NetsyDatabaseNearlyFull
        expr: >-
          etcd_mvcc_db_total_size_in_use_in_bytes{job=~".*netsy.*"}
          / etcd_server_quota_backend_bytes{job=~".*netsy.*"} > 0.85
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.job }}: the database of {{ $labels.instance }} is {{ $value | humanizePercentage }} full"
          description: >-
            At 100% of `limits.db_bytes_max`, writes are rejected (NetsyNoSpace).
          action: >-
            Check whether compaction keeps up (a lagging watch delays it: NetsyWatchersBehind) and which keys are
            growing. Delete unneeded keys, or raise `limits.db_bytes_max` on all nodes.
          runbook: docs/runbooks.md#netsydatabasenearlyfull

      - alert: NetsyPrefixNearlyFull
        expr: max by (namespace, job, prefix) (netsy_prefix_quota_used_bytes / netsy_prefix_quota_limit_bytes) > 0.8
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.job }}: the quota of {{ $labels.prefix }} is {{ $value | humanizePercentage }} full"
          description: >-
            At 100% of `limits.prefix_bytes_max`, new keys under the prefix are rejected, and at 125% most updates too.
          action: >-
            Find the keys with `netsy usage`. Delete unneeded ones and compact, or raise the limit on all nodes.
          runbook: docs/runbooks.md#netsyprefixnearlyfull

      - alert: NetsyDiskNearlyFull
        expr: netsy_disk_available_bytes / netsy_disk_size_bytes < 0.1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.job }}: the disk of {{ $labels.instance }} has {{ $value | humanizePercentage }} free"
          description: >-
            A node with a full disk stores no writes and is not ready; a Primary transfers leadership. If most disks are
            full, a Primary with free space commits through the bucket, which is slower. Without one, the cluster
            accepts no writes.
          action: >-
            Check what else is filling the disk. `etcdctl defrag` releases the database's unused space. Otherwise give
            the node a larger disk: stop it, and start it with an empty data directory there.
          runbook: docs/runbooks.md#netsydisknearlyfull

      - alert: NetsyBacklogFillsDisk
        # A backlog normally lasts for seconds after each compaction, so it must never have been empty.
        expr: >-
          predict_linear(netsy_disk_available_bytes[10m], 6 * 3600) < 0
          and min_over_time(netsy_compaction_backlog_bytes[5m]) > 0
          and delta(netsy_compaction_backlog_bytes[30m]) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.job }}: compacted rows will fill the disk of {{ $labels.instance }} within six hours"
          description: >-
            Compacted rows are deleted only once object storage has them. They do not count against the quota, so writes
            go on until the disks are full, and then stop.
          action: >-
            Restore access to the bucket (NetsyBucketDown). Until then, enlarge the disks or reduce the writes. Keep the
            data directories: they hold the only copy of what was not uploaded.
          runbook: docs/runbooks.md#netsybacklogfillsdisk

      - alert: NetsyHistoryShortened
        expr: sum by (namespace, job) (increase(netsy_history_shortened_total[6h])) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.job }}: the size limit has shortened the history"
          description: >-
            The history reached `limits.history_bytes_max`, so restores reach back less far than `snapshot.retention`, and
            backups that run less often than that have gaps.
          action: >-
            `netsy status` shows how far back restores reach. Raise the limit if the store has space, or lower
            `snapshot.retention` to match.
          runbook: docs/runbooks.md#netsyhistoryshortened

      - alert: NetsyDiskSlow
        expr: >-
          histogram_quantile(0.99, sum by (namespace, job, instance, le) (
            rate(etcd_disk_wal_fsync_duration_seconds_bucket{job=~".*netsy.*"}[5m])
          )) > 0.5
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.job }}: {{ $labels.instance }} takes {{ $value | humanizeDuration }} to sync a write (p99)"
          description: >-
            Every write waits for a sync on a majority of disks, which takes a few milliseconds on good ones. This
            disk slows writes whenever the majority needs it.
          action: >-
            Check what else uses the disk, and whether a cloud volume has exhausted its burst credit.
          runbook: docs/runbooks.md#netsydiskslow

      - alert: NetsySlowMember
        expr: avg_over_time(netsy_slow_member[10m]) > 0.5
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.job }}: {{ $labels.instance }} is much slower than the other voters ({{ $labels.reason }})"
          description: >-
            The cluster works around this node, but will wait for it if another voter fails.
          action: >-
            Run `netsy status` for the latencies. Check the node's disk, or else its network and its CPU limit.
          runbook: docs/runbooks.md#netsyslowmember

  - name: netsy-requests
    rules:
      - alert: NetsyRequestsFail
        expr: >-
          sum by (namespace, job) (rate(grpc_server_handled_total{job=~".*netsy.*", grpc_type="unary",
            grpc_code=~"Unavailable|Internal|Unknown|DataLoss|DeadlineExceeded|ResourceExhausted"}[5m]))
          / sum by (namespace, job) (rate(grpc_server_handled_total{job=~".*netsy.*", grpc_type="unary"}[5m])) > 0.02
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.job }}: {{ $value | humanizePercentage }} of requests fail"
          description: >-
            Counts server-side failures only, not invalid client requests.
          action: >-
            Another firing alert usually names the cause. Otherwise find the status code on the dashboard:
            ResourceExhausted is a limit or a full database, Unavailable a missing Primary or an object storage outage,
            Internal a bug.
          runbook: docs/runbooks.md#netsyrequestsfail

      - alert: NetsyWritesSlow
        expr: >-
          histogram_quantile(0.99, sum by (namespace, job, le) (
            rate(etcd_server_request_duration_seconds_bucket{job=~".*netsy.*", type=~"Put|Txn|DeleteRange"}[5m])
          )) > 1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.job }}: writes take {{ $value | humanizeDuration }} (p99)"
          description: >-
            Measured on the node that receives the request, including queueing.
          action: >-
            Find where the time goes on the dashboard: local commits (NetsyDiskSlow), late replicas or the bucket
            (NetsyWritesWaitForBucket), or queueing under too many writes.
          runbook: docs/runbooks.md#netsywritesslow

      - alert: NetsyReplicaBehind
        expr: netsy_primary_replica_lag_entries > 10000
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.job }}: {{ $labels.node_id }} is {{ $value | humanize }} writes behind"
          description: >-
            The replica does not count toward the quorum, and its serializable reads are stale. A node that started
            empty lags until it catches up.
          action: >-
            If the lag is falling, wait. Otherwise check the replica's disk, its CPU and its network path to the
            Primary.
          runbook: docs/runbooks.md#netsyreplicabehind

      - alert: NetsyWatchersBehind
        expr: etcd_debugging_mvcc_slow_watcher_total{job=~".*netsy.*"} > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.job }}: {{ $value }} watchers on {{ $labels.instance }} are lagging"
          description: >-
            Clients are reading their events too slowly. The history they still need is not compacted, so the database
            grows.
          action: >-
            Identify the clients from the node's connections, and fix or restart them.
          runbook: docs/runbooks.md#netsywatchersbehind

      - alert: NetsyConnectionsRefused
        expr: increase(netsy_client_connections_refused_total[5m]) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.job }}: {{ $labels.instance }} is refusing connections at its limit"
          description: >-
            Clients cannot connect to this node; they fail over if they have another endpoint.
          action: >-
            Find the client that opens so many connections; each should keep one. Spread clients across all nodes.
          runbook: docs/runbooks.md#netsyconnectionsrefused

      - alert: NetsyHandlerPanic
        expr: increase(netsy_handler_panics_total[1h]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.job }}: a request panicked on {{ $labels.instance }}"
          description: >-
            This is a bug in netsy. The request failed; other requests are unaffected.
          action: >-
            Please report it, with the lines around "panic" in the node's log.
          runbook: docs/runbooks.md#netsyhandlerpanic
