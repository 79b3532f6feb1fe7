//! The kinds of [conditions](super::conditions): their names, severities and remedies.

use std::time::Duration;

pub(super) const PROBLEM: &str = "problem";
pub(super) const WARNING: &str = "warning";

/// Longer than a start, an election or a peer's restart normally takes.
pub(super) const GRACE_PERIOD: Duration = Duration::from_secs(15);

/// In the order in which a node reports them. Each kind has a heading in docs/reference/conditions.md.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    BucketDamaged,
    BucketMetadataDamaged,
    BucketMoved,
    BucketIgnoresConditions,
    StoreUnsafe,
    DataKeyUnusable,
    BucketUnchecked,
    UploadsLate,
    WrappingKeyFailing,
    CommitsLost,
    DigestMismatch,
    DatabaseQuarantined,

    AlarmActive,
    BucketUnavailable,
    DatabaseDamaged,
    DiskFull,
    DiskHangs,
    EncryptionOff,
    NodeStalled,
    NodeUnregistered,
    PrimaryMissing,
    QuorumLate,
    QuorumLost,
    QuotaRefusing,
    VoterDatabaseLost,
    VoterDisconnected,

    BucketMovePending,
    BucketNotConfigured,
    BucketUpkeepFailing,
    CheckpointBlocked,
    CredentialsRenewalFailing,
    DiskUpkeepFailing,
    EtcdNotFollowed,
    PeerLimitReached,
    TraceExportFailing,

    CertificateExpiring,
    ClientUrlUnusable,
    ClocksDiffer,
    MemberAbsent,
    PeerEntryDead,
    PeerListDead,
    PeerNotDialable,
    PeerNotReconnectable,
    RehearsalFailed,
}

/// Where the conditions of a kind come from.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Origin {
    /// Derived from a component's state that has an alert of its own.
    Derived,
    /// Derived from a state that no other alert reports.
    Standalone,
    /// Set by the task that checks for it.
    Check,
}

/// What the conditions of one kind have in common.
pub(super) struct Definition {
    /// Stable, like the name of a log event.
    pub(super) name: &'static str,
    pub(super) severity: &'static str,
    pub(super) origin: Origin,
    pub(super) remedy: &'static str,
}

impl Kind {
    pub(crate) const ALL: [Self; 44] = [
        Self::BucketDamaged,
        Self::BucketMetadataDamaged,
        Self::BucketMoved,
        Self::BucketIgnoresConditions,
        Self::StoreUnsafe,
        Self::DataKeyUnusable,
        Self::BucketUnchecked,
        Self::UploadsLate,
        Self::WrappingKeyFailing,
        Self::CommitsLost,
        Self::DigestMismatch,
        Self::DatabaseQuarantined,
        Self::AlarmActive,
        Self::BucketUnavailable,
        Self::DatabaseDamaged,
        Self::DiskFull,
        Self::DiskHangs,
        Self::EncryptionOff,
        Self::NodeStalled,
        Self::NodeUnregistered,
        Self::PrimaryMissing,
        Self::QuorumLate,
        Self::QuorumLost,
        Self::QuotaRefusing,
        Self::VoterDatabaseLost,
        Self::VoterDisconnected,
        Self::BucketMovePending,
        Self::BucketNotConfigured,
        Self::BucketUpkeepFailing,
        Self::CheckpointBlocked,
        Self::CredentialsRenewalFailing,
        Self::DiskUpkeepFailing,
        Self::EtcdNotFollowed,
        Self::PeerLimitReached,
        Self::TraceExportFailing,
        Self::CertificateExpiring,
        Self::ClientUrlUnusable,
        Self::ClocksDiffer,
        Self::MemberAbsent,
        Self::PeerEntryDead,
        Self::PeerListDead,
        Self::PeerNotDialable,
        Self::PeerNotReconnectable,
        Self::RehearsalFailed,
    ];

    /// How long an occurrence must last to become a condition. A healthy cluster passes through some of these states.
    pub(crate) fn grace_period(self) -> Duration {
        match self {
            Self::NodeUnregistered => GRACE_PERIOD,

            // A retry often ends these.
            Self::BucketUpkeepFailing
            | Self::CheckpointBlocked
            | Self::CredentialsRenewalFailing
            | Self::DiskUpkeepFailing
            | Self::TraceExportFailing => GRACE_PERIOD,

            _ if self.denies_all_clear_at_once() => GRACE_PERIOD,
            _ => Duration::ZERO,
        }
    }

    /// Whether an occurrence is a problem even in its grace period: no operator must act yet, but a restart would be unsafe.
    pub(super) fn denies_all_clear_at_once(self) -> bool {
        matches!(
            self,
            Self::EtcdNotFollowed
                | Self::PrimaryMissing
                | Self::QuorumLate
                | Self::VoterDatabaseLost
                | Self::VoterDisconnected
        )
    }

    pub(super) fn definition(self) -> Definition {
        match self {
            Self::BucketDamaged => Definition {
                name: "bucket_damaged",
                severity: PROBLEM,
                origin: Origin::Derived,
                remedy: "keep the nodes running, and fix what blocks the repair",
            },
            Self::BucketMetadataDamaged => Definition {
                name: "bucket_metadata_damaged",
                severity: PROBLEM,
                origin: Origin::Derived,
                remedy: "keep the nodes running, and find what changed the bucket",
            },
            Self::BucketMoved => Definition {
                name: "bucket_moved",
                severity: PROBLEM,
                origin: Origin::Derived,
                remedy: "restart the nodes with the new bucket's settings, one at a time",
            },
            Self::BucketIgnoresConditions => Definition {
                name: "bucket_ignores_conditions",
                severity: PROBLEM,
                origin: Origin::Derived,
                remedy: "keep the nodes running, and move to another bucket",
            },
            Self::StoreUnsafe => Definition {
                name: "store_unsafe",
                severity: PROBLEM,
                origin: Origin::Standalone,
                remedy: "keep all data directories, and upgrade the store or move the cluster to another",
            },
            Self::DataKeyUnusable => Definition {
                name: "data_key_unusable",
                severity: PROBLEM,
                origin: Origin::Derived,
                remedy: "keep the node running, and restore a wrapping key",
            },
            Self::BucketUnchecked => Definition {
                name: "bucket_unchecked",
                severity: PROBLEM,
                origin: Origin::Derived,
                remedy: "keep the nodes running, and fix the error of the bucket check",
            },
            Self::UploadsLate => Definition {
                name: "uploads_late",
                severity: PROBLEM,
                origin: Origin::Derived,
                remedy: "keep all data directories, and fix the Primary's uploads",
            },
            Self::WrappingKeyFailing => Definition {
                name: "wrapping_key_failing",
                severity: PROBLEM,
                origin: Origin::Derived,
                remedy: "restore the key, or run `netsy keys rewrap` if it is new",
            },
            Self::CommitsLost => Definition {
                name: "commits_lost",
                severity: PROBLEM,
                origin: Origin::Derived,
                remedy: "follow the report in the data directory, then delete it",
            },
            Self::DigestMismatch => Definition {
                name: "digest_mismatch",
                severity: PROBLEM,
                origin: Origin::Derived,
                remedy: "start any stopped node, so that a majority can decide",
            },
            Self::DatabaseQuarantined => Definition {
                name: "database_quarantined",
                severity: PROBLEM,
                origin: Origin::Derived,
                remedy: "check the disk, then delete the report in the data directory",
            },

            Self::AlarmActive => Definition {
                name: "alarm_active",
                severity: PROBLEM,
                origin: Origin::Derived,
                remedy: "fix the cause, then run `etcdctl alarm disarm`",
            },
            Self::BucketUnavailable => Definition {
                name: "bucket_unavailable",
                severity: PROBLEM,
                origin: Origin::Derived,
                remedy: "keep all data directories, and restore access to the bucket",
            },
            Self::DatabaseDamaged => Definition {
                name: "database_damaged",
                severity: PROBLEM,
                origin: Origin::Derived,
                remedy: "check the disk",
            },
            Self::DiskFull => Definition {
                name: "disk_full",
                severity: PROBLEM,
                origin: Origin::Derived,
                remedy: "free some space on the data directory's disk",
            },
            Self::DiskHangs => Definition {
                name: "disk_hangs",
                severity: PROBLEM,
                origin: Origin::Standalone,
                remedy: "check the disk and its other users",
            },
            Self::EncryptionOff => Definition {
                name: "encryption_off",
                severity: PROBLEM,
                origin: Origin::Standalone,
                remedy: "upgrade every node, and restart each with the same wrapping key",
            },
            Self::NodeStalled => Definition {
                name: "node_stalled",
                severity: PROBLEM,
                origin: Origin::Derived,
                remedy: "check the disk and its other users",
            },
            Self::NodeUnregistered => Definition {
                name: "node_unregistered",
                severity: WARNING,
                origin: Origin::Derived,
                remedy: "keep the data directory, and let the node reach its bucket and its peers",
            },
            Self::PrimaryMissing => Definition {
                name: "primary_missing",
                severity: PROBLEM,
                origin: Origin::Derived,
                remedy: "let the node reach the other voters and the bucket",
            },
            Self::QuorumLate => Definition {
                name: "quorum_late",
                severity: PROBLEM,
                origin: Origin::Derived,
                remedy: "check the replicas' disks and network",
            },
            Self::QuorumLost => Definition {
                name: "quorum_lost",
                severity: PROBLEM,
                origin: Origin::Derived,
                remedy: "start the missing voters with their data directories",
            },
            Self::QuotaRefusing => Definition {
                name: "quota_refusing",
                severity: PROBLEM,
                origin: Origin::Derived,
                remedy: "delete keys and compact, or raise the quota",
            },
            Self::VoterDatabaseLost => Definition {
                name: "voter_database_lost",
                severity: PROBLEM,
                origin: Origin::Standalone,
                remedy: "keep the other voters running, and let the node reach the Primary and the bucket",
            },
            Self::VoterDisconnected => Definition {
                name: "voter_disconnected",
                severity: PROBLEM,
                origin: Origin::Derived,
                remedy: "start the voter, or repair the network between the two nodes",
            },

            Self::BucketMovePending => Definition {
                name: "bucket_move_pending",
                severity: WARNING,
                origin: Origin::Standalone,
                remedy: "restart the nodes with the new bucket's settings, one at a time",
            },
            Self::BucketNotConfigured => Definition {
                name: "bucket_not_configured",
                severity: WARNING,
                origin: Origin::Standalone,
                remedy: "move to a bucket to survive the loss of this disk",
            },
            Self::BucketUpkeepFailing => Definition {
                name: "bucket_upkeep_failing",
                severity: WARNING,
                origin: Origin::Standalone,
                remedy: "check the bucket's permissions and the object that the error names",
            },
            Self::CheckpointBlocked => Definition {
                name: "checkpoint_blocked",
                severity: WARNING,
                origin: Origin::Standalone,
                remedy: "stop the program that reads the database",
            },
            Self::CredentialsRenewalFailing => Definition {
                name: "credentials_renewal_failing",
                severity: WARNING,
                origin: Origin::Standalone,
                remedy: "check the identity provider or the instance metadata service",
            },
            Self::DiskUpkeepFailing => Definition {
                name: "disk_upkeep_failing",
                severity: WARNING,
                origin: Origin::Standalone,
                remedy: "check the data directory's disk",
            },
            Self::EtcdNotFollowed => Definition {
                name: "etcd_not_followed",
                severity: PROBLEM,
                origin: Origin::Standalone,
                remedy: "restore the Primary's access to etcd",
            },
            Self::PeerLimitReached => Definition {
                name: "peer_limit_reached",
                severity: PROBLEM,
                origin: Origin::Standalone,
                remedy: "restart the node, and use stable node IDs",
            },
            Self::TraceExportFailing => Definition {
                name: "trace_export_failing",
                severity: WARNING,
                origin: Origin::Standalone,
                remedy: "check the collector and its endpoint",
            },

            Self::CertificateExpiring => Definition {
                name: "certificate_expiring",
                severity: WARNING,
                origin: Origin::Check,
                remedy: "the node reloads a replaced file without a restart",
            },
            Self::ClientUrlUnusable => Definition {
                name: "client_url_unusable",
                severity: WARNING,
                origin: Origin::Check,
                remedy: "clients that use another URL are unaffected",
            },
            Self::ClocksDiffer => Definition {
                name: "clocks_differ",
                severity: WARNING,
                origin: Origin::Check,
                remedy: "synchronize the clocks",
            },
            Self::MemberAbsent => Definition {
                name: "member_absent",
                severity: PROBLEM,
                origin: Origin::Check,
                remedy: "start the member, or run `etcdctl member remove`",
            },
            Self::PeerEntryDead => Definition {
                name: "peer_entry_dead",
                severity: WARNING,
                origin: Origin::Check,
                remedy: "start the node at that address, or correct NETSY_PEERS",
            },
            Self::PeerListDead => Definition {
                name: "peer_list_dead",
                severity: PROBLEM,
                origin: Origin::Check,
                remedy: "correct NETSY_PEERS or its DNS names",
            },
            Self::PeerNotDialable => Definition {
                name: "peer_not_dialable",
                severity: WARNING,
                origin: Origin::Check,
                remedy: "check the peer's URL and the firewall",
            },
            Self::PeerNotReconnectable => Definition {
                name: "peer_not_reconnectable",
                severity: PROBLEM,
                origin: Origin::Check,
                remedy: "keep both nodes running, and check the peer's URL, the firewall and both nodes' certificates",
            },
            Self::RehearsalFailed => Definition {
                name: "rehearsal_failed",
                severity: PROBLEM,
                origin: Origin::Check,
                remedy: "fix that before any other restart",
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_runbooks_have_each_condition_with_its_severity() {
        let page = include_str!("../../../../docs/reference/conditions.md");
        let documented: Vec<_> = page.lines().filter_map(|line| line.strip_prefix("#### ")).collect();
        let mut names = Kind::ALL.map(|kind| kind.definition().name);
        names.sort_unstable();
        assert_eq!(documented, names);

        for Definition { name, severity, .. } in Kind::ALL.map(Kind::definition) {
            assert!(page.contains(&format!("#### {name}\n\nA {severity}")), "{name}");
        }
    }

    #[test]
    fn the_alert_on_conditions_omits_exactly_the_problems_that_are_reported_elsewhere() {
        let rules = include_str!("../../../../deploy/grafana/netsy-alerts.yaml");
        let matchers = rules.split("condition!~\"").skip(1);
        let patterns = matchers.filter_map(|matcher| matcher.split('"').next());
        let mut omitted: Vec<_> = patterns.flat_map(|pattern| pattern.split('|')).collect();
        omitted.sort_unstable();

        let problems = Kind::ALL.map(Kind::definition).into_iter().filter(|kind| kind.severity == PROBLEM);
        let is_reported_elsewhere = |kind: &Definition| kind.origin == Origin::Derived;
        let mut expected: Vec<_> = problems.filter(is_reported_elsewhere).map(|kind| kind.name).collect();
        expected.sort_unstable();
        assert_eq!(omitted, expected, "each such problem needs an alert or a clause of its own");
    }
}
