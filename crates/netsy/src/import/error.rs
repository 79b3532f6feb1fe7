//! Why a member cannot start from etcd's data directory.

use netsy_bucket::control::manifest::ManifestError;
use netsy_bucket::read::ReadError;
use netsy_bucket::snapshot::WriteError;
use netsy_node::StartError;
use netsy_objects::BucketError;
use std::io;
use std::path::PathBuf;

const MAY_LACK_WRITES: &str = "so it may lack acknowledged writes: start etcd again, stop its clients, put any key, and \
                               stop every member with SIGTERM; or restore a snapshot with etcdutl";
/// The remedies where a data directory has data of both servers.
const CHOOSE: &str = "to continue with netsy's data, move `member` out of the data directory, and any --wal-dir away; to import \
                      etcd's instead, move everything else out, and set NETSY_STORAGE_URL to an empty prefix";

pub(super) type Result<T> = std::result::Result<T, ImportError>;

/// An error of the [`Host`](super::Host), which the import only passes back.
pub type HostError = Box<dyn std::error::Error + Send + Sync>;

/// Each names what failed and the remedy. `store` is the bucket's URL.
#[derive(Debug, thiserror::Error)]
pub enum ImportError {
    /// Includes every failure of the store. The import may be retried if [`StartError::bucket_is_out`].
    #[error(transparent)]
    Start(#[from] StartError),
    #[error(transparent)]
    Restore(netsy_backup::Error),
    #[error(
        "the restored snapshot cannot start a cluster in {store}: {refusal}. Otherwise run `netsy restore` on the \
         snapshot, which names the flag that waives this, and start the members with empty data directories"
    )]
    Refused { store: String, refusal: netsy_backup::contract::Refusal },
    #[error(transparent)]
    Host(HostError),
    #[error(transparent)]
    Encoding(#[from] ManifestError),
    #[error("cannot check {} for etcd's data: make it readable", member.display())]
    Unreadable { member: PathBuf, source: io::Error },
    #[error(
        "cannot replace {} by a link that keeps etcd from starting on outdated files: make the data directory writable, \
         and do not mount anything on that path",
        member.display()
    )]
    Fence { member: PathBuf, source: io::Error },
    #[error("{doing} {}", path.display())]
    Marker { doing: &'static str, path: PathBuf, source: io::Error },
    /// A member's report, in the bucket or in its marker.
    #[error("{name}: delete it")]
    DamagedReport { name: String, source: ManifestError },
    #[error("{name}: use an empty prefix")]
    DamagedLock { name: String, source: ManifestError },
    #[error(
        "{dir}/member holds the snapshot that netsy has already imported, but was written again or copied: to restore \
         that snapshot again, delete {}; to continue with netsy's data, move {dir}/member away",
        marker.display(),
        dir = data_dir.display()
    )]
    SnapshotRewritten { data_dir: PathBuf, marker: PathBuf },
    #[error(
        "etcd has run on {} since netsy imported it, so each may have writes that the other lacks: {CHOOSE}",
        data_dir.display()
    )]
    EtcdRanSince { data_dir: PathBuf },
    #[error(
        "etcd's database in {} is behind its WAL and does not list its own member, {MAY_LACK_WRITES}",
        data_dir.display()
    )]
    OwnMemberUnlisted { data_dir: PathBuf },
    #[error(
        "etcd's WAL has writes up to entry {pending}, but its database has them only up to entry {applied}, \
         {MAY_LACK_WRITES}"
    )]
    BehindWal { pending: u64, applied: u64 },
    #[error(
        "the etcd members {first} and {second} have different data, and no majority shows which is right: start etcd and \
         replace the member that is wrong, or restore a healthy member's snapshot with etcdutl on every member"
    )]
    Diverged { first: String, second: String },
    #[error("another member was restored from a different snapshot: restore the same one on every member")]
    SnapshotsDiffer,
    #[error(
        "etcd's cluster in {} has {members} members and NETSY_STORAGE_URL is not set: set it to the same bucket on \
         every member, like s3://BUCKET/PREFIX",
        data_dir.display()
    )]
    BucketNotShared { data_dir: PathBuf, members: usize },
    #[error("{store} holds a backup: set NETSY_STORAGE_URL to an empty prefix")]
    HoldsBackup { store: String },
    #[error(
        "{} has both etcd's data and netsy's, and {store} does not hold an import of that etcd data. If \
         NETSY_STORAGE_URL is wrong, correct it; {CHOOSE}",
        data_dir.display()
    )]
    ImportMissing { data_dir: PathBuf, store: String },
    #[error(
        "netsy has replaced etcd in {}, but {store} does not hold the import of etcd's data: correct NETSY_STORAGE_URL. To \
         import that data again, without the writes since, move everything but `member.etcd` out of the data directory, rename \
         `member.etcd` to `member`, and set NETSY_STORAGE_URL to an empty prefix",
        data_dir.display()
    )]
    Replaced { data_dir: PathBuf, store: String },
    #[error(
        "{dir} holds etcd's data, and {store} holds a cluster that was not imported from it. To import etcd's data, set \
         NETSY_STORAGE_URL to an empty prefix on every member; to join the cluster in the bucket, move {dir}/member away",
        dir = data_dir.display()
    )]
    OtherCluster { data_dir: PathBuf, store: String },
    #[error(
        "a node of the cluster in {store} has just written to it, so the restored snapshot does not replace it: stop \
         all its members first"
    )]
    EarlierClusterRuns { store: String },
    #[error("{store}/{key} differs from the object that it is a copy of: delete it, and start again")]
    CopyDiffers { store: String, key: String },
    /// The task that reads etcd's files panicked.
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
}

impl From<BucketError> for ImportError {
    fn from(error: BucketError) -> Self {
        Self::Start(StartError::Store(error))
    }
}

impl From<netsy_etcd_files::Error> for ImportError {
    fn from(error: netsy_etcd_files::Error) -> Self {
        Self::Restore(error.into())
    }
}

impl From<ReadError> for ImportError {
    fn from(error: ReadError) -> Self {
        netsy_backup::Error::Read(error).into()
    }
}

impl From<netsy_backup::Error> for ImportError {
    fn from(error: netsy_backup::Error) -> Self {
        match error {
            netsy_backup::Error::Read(ReadError::Store(store))
            | netsy_backup::Error::Write(WriteError::Read(ReadError::Store(store))) => store.into(),
            other => Self::Restore(other),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_outage_can_be_retried_whichever_call_met_it() {
        let outage = || BucketError::unavailable("get", "key", "timed out");
        let errors: [ImportError; 4] = [
            outage().into(),
            ReadError::Store(outage()).into(),
            netsy_backup::Error::from(outage()).into(),
            netsy_backup::Error::Write(outage().into()).into(),
        ];
        for error in errors {
            assert!(matches!(&error, ImportError::Start(start) if start.bucket_is_out()), "{error:?}");
        }
    }
}
