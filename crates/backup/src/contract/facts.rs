//! The inputs of the contract.

use crate::point::{Moment, Point};
use netsy_api::ids::{Revision, UnixMillis};
use netsy_bucket::control::durability::StatedDurability;
use netsy_bucket::control::replication::Replication;
use netsy_bucket::encryption::KeyObject;

/// What the operator asks for. Each field is the flag of `netsy restore` with that name, and `point` is `--at`.
#[derive(Clone, Copy, Debug, Default)]
pub struct Flags {
    pub point: Point,
    pub bump_revision: Option<u64>,
    pub keep_revisions: bool,
    pub allow_incomplete: bool,
    pub allow_stale: bool,
    pub allow_same_prefix: bool,
    pub earlier_users: bool,
    pub without_auth: bool,
    pub decrypt: bool,
    pub drop_others: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SourceKind {
    /// A cluster's own bucket.
    Bucket,
    Backup,
    /// A bucket of Go Netsy 1.x.
    GoBucket,
    /// A stopped node's database.
    DataDirectory,
    /// The snapshot that a member of etcd or netsy has just served.
    RunningMember,
    /// An etcd snapshot or database.
    SnapshotFile,
}

/// What is known about a source before its keys are read. `None` means unknown.
#[derive(Clone, Debug)]
pub struct SourceFacts {
    pub kind: SourceKind,
    /// The name of its cluster.
    pub cluster_id: Option<String>,
    /// The URL of the bucket that its cluster's nodes use.
    pub location: Option<String>,
    pub currency: Currency,
    pub encryption: Encryption,
    pub replication: Option<Replication>,
}

impl SourceFacts {
    /// Of a source that records nothing about its cluster.
    pub(crate) fn of_copy(kind: SourceKind) -> Self {
        Self {
            kind,
            cluster_id: None,
            location: None,
            currency: Currency::Copy,
            encryption: Encryption::Plaintext,
            replication: None,
        }
    }
}

/// Whether a source's last state is its cluster's latest.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Currency {
    /// It is a copy of one moment, such as a backup's run or a cluster's stop, which the operator has chosen by naming it.
    Copy,
    /// It has every write that was acknowledged before it was opened.
    Complete,
    /// It has them if it reaches this revision, which a linearizable read has returned.
    CompleteAt(Revision),
    /// It may lack acknowledged writes, for this reason.
    Doubtful(String),
}

/// Which wrapping keys open a source's cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Encryption {
    Plaintext,
    ByUnknownKeys,
    /// Those with these names. There are none if the cluster is only meant to encrypt, or has lost its data key.
    By(Vec<String>),
    /// Those that have wrapped this data key.
    ByDataKey(KeyObject),
}

/// What reading a source's keys has shown.
#[derive(Clone, Debug)]
pub struct Contents {
    /// The point that was reached.
    pub at: Moment,
    /// Revisions that its cluster is known to have had, beginning with that point's.
    pub issued: Vec<Issued>,
    /// The users at the point.
    pub access: Access,
    pub later_access: LaterAccess,
    /// The last known members, as the entries of `--initial-cluster`.
    pub members: Vec<String>,
}

/// A revision that a cluster had, and when, if that is known.
#[derive(Clone, Copy, Debug)]
pub struct Issued {
    pub revision: Revision,
    pub time: Option<UnixMillis>,
}

impl From<Moment> for Issued {
    fn from(moment: Moment) -> Self {
        Self { revision: moment.revision, time: Some(moment.time) }
    }
}

/// A summary of the users and roles at one point.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Access {
    pub is_enabled: bool,
    /// etcd's auth revision.
    pub revision: u64,
    /// The user root exists and has the role root, without which authentication must not be on.
    pub has_root: bool,
}

/// The users and roles after the restored point.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LaterAccess {
    /// No later state is known.
    Unchanged,
    /// Those of the last state.
    Latest(Access),
    /// The last state is damaged or missing. These are of the last one that can be read, if there is any.
    LastReadable(Option<Access>),
}

impl LaterAccess {
    pub(super) fn known(self) -> Option<Access> {
        match self {
            Self::Unchanged => None,
            Self::Latest(access) => Some(access),
            Self::LastReadable(access) => access,
        }
    }
}

/// The settings of the cluster that a restore creates.
#[derive(Clone, Debug)]
pub struct TargetFacts {
    /// The URL of its bucket.
    pub location: String,
    pub cluster_id: String,
    /// A flag or a file has chosen `cluster_id`. Otherwise it is the default.
    pub is_named: bool,
    /// What a new cluster with these settings would have.
    pub replication: Replication,
    /// The part of `replication` that is no default.
    pub stated: StatedDurability,
    /// Whether those defaults are of the command that the nodes run. Otherwise they are those of `netsy server`.
    pub is_command_known: bool,
    /// The stored names of its wrapping keys.
    pub wrapping_keys: Vec<String>,
}
