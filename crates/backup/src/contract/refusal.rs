//! Why a restore is refused.

use super::{SourceKind, Users};

/// Each message has a remedy that needs no flag, because the import of `netsy etcd` takes none.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    #[error("only a netsy bucket or backup has earlier points: leave out --at")]
    NoEarlierPoints,
    #[error("{flag} applies only to {applies_to}: leave it out")]
    FlagWithoutEffect { flag: &'static str, applies_to: &'static str },
    #[error("it may lack acknowledged writes, because {why}: {}", newer_source(*kind))]
    Stale { kind: SourceKind, why: String },
    #[error(
        "its cluster uses {location}, so a node that is still running could upload into the restored cluster: restore \
         into an unused prefix"
    )]
    SamePrefix { location: String },
    #[error("the new revision would be above {limit}: lower --bump-revision")]
    RevisionTooHigh { limit: i64 },
    #[error(
        "its last state cannot be read, so it is not known which users and permissions were withdrawn after that point: \
         use an intact copy"
    )]
    LaterUsersUnreadable,
    #[error("authentication must be on, but {} lack a user root with the role root", users_in_words(*users))]
    NoRoot { users: Users },
    #[error(
        "its cluster encrypts, and the target has no wrapping key: set NETSY_ENCRYPTION_KEYS or the target's \
         storage.encryption_keys"
    )]
    Plaintext,
    #[error(
        "its cluster encrypts, but it does not record which wrapping keys open it, so some might not open the restored \
         cluster: restore from the cluster's bucket or backup"
    )]
    KeysUnknown,
    #[error(
        "its cluster opens with the wrapping key {}, and the restored cluster would not: configure that key for the \
         target too",
        names.join(" or ")
    )]
    KeysLeftOut { names: Vec<String> },
}

impl Refusal {
    /// Continues the message with the flag of `netsy restore` that overrides the rule.
    pub fn flag_advice(&self) -> &'static str {
        match self {
            Self::NoEarlierPoints | Self::FlagWithoutEffect { .. } | Self::RevisionTooHigh { .. } => "",
            Self::Stale { .. } => ", or pass --allow-stale to accept the loss",
            Self::SamePrefix { .. } => ", or stop every node of that cluster and pass --allow-same-prefix",
            Self::LaterUsersUnreadable => ", or pass --allow-incomplete to take the last readable ones",
            Self::NoRoot { users: Users::Later } => {
                ": pass --earlier-users to restore those of the point, or --without-auth to restore none"
            }
            Self::NoRoot { .. } => ": leave out --earlier-users, or pass --without-auth to restore none",
            Self::Plaintext => ", or pass --decrypt",
            Self::KeysUnknown | Self::KeysLeftOut { .. } => ", or pass --drop-others",
        }
    }
}

fn newer_source(kind: SourceKind) -> &'static str {
    match kind {
        SourceKind::RunningMember => "restore from a member that has a quorum",
        SourceKind::DataDirectory => "restore from the cluster's bucket or from the last Primary's data directory",
        SourceKind::Bucket | SourceKind::Backup | SourceKind::GoBucket | SourceKind::SnapshotFile => {
            "restore from a running member's URL or from the last Primary's data directory"
        }
    }
}

fn users_in_words(users: Users) -> &'static str {
    if users == Users::Later { "the cluster's last users" } else { "the users of that point" }
}
