//! What `cluster.json` holds where no node may start: in a backup, and while a restore runs.
//!
//! Every release reads that object before it writes anything, and refuses one that is no manifest.

use crate::control::manifest::{ClusterManifest, JsonObject, ManifestError, SCHEMA_VERSION};
use crate::control::replication::Replication;
use crate::expiry::MeasuredAges;
use crate::format::LogPoint;
use crate::read::ReadError;
use netsy_api::ids::{ChunkSeq, ClusterIdentity, Nonce, UnixMillis};
use netsy_objects::bucket::{Bucket, Version};
use netsy_objects::layout::{self, KeyId};
use netsy_objects::resolve::{Resolved, swap_resolved};
use netsy_objects::retry::retried;
use serde::{Deserialize, Serialize};

/// Stands in for the manifest.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Stored", into = "Stored")]
pub struct Placeholder {
    schema_version: u32,
    /// The cluster that the other objects belong to.
    pub cluster_id: String,
    /// Different in every write.
    pub nonce: Nonce,
    /// What the prefix holds.
    pub holds: Contents,
    details: BackupDetails,
    /// Only a backup stores it.
    pub upkeep: BackupUpkeep,
}

/// What one run of a backup leaves for the next. An older release drops it, which delays expiry and restarts the reading.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BackupUpkeep {
    /// The ages of the backup's snapshots.
    pub ages: MeasuredAges,
    /// The key of the object that was read back last. The next run continues below it.
    pub read_back_to: Option<String>,
    /// The keys of damaged objects that the source could not replace.
    pub damaged: Vec<String>,
}

impl BackupUpkeep {
    fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// Stored among the fields of [`Contents::Backup`], the only place where older releases ignore unknown ones.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupDetails {
    /// The source's identity, once it has one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cluster_uid: Option<ClusterIdentity>,
    /// How long points are kept. `None`: forever.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retention_ms: Option<u64>,
    /// The source's settings at the last run. `None` if a release that does not record them made that run.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replication: Option<Replication>,
    /// The URL of the cluster's own bucket at the last run, if that run recorded it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub location: Option<String>,
    /// The data key of the cluster's new objects at the last run, if that run recorded it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub data_key: Option<KeyId>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Stored {
    schema_version: u32,
    cluster_id: String,
    nonce: Nonce,
    holds: StoredContents,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[allow(clippy::large_enum_variant, reason = "only one is in memory at a time")]
enum StoredContents {
    UnfinishedRestore,
    Backup {
        origin: Option<String>,
        state: Option<BackupState>,
        #[serde(flatten)]
        details: BackupDetails,
        #[serde(default, skip_serializing_if = "BackupUpkeep::is_empty")]
        upkeep: BackupUpkeep,
    },
}

impl From<Stored> for Placeholder {
    fn from(Stored { schema_version, cluster_id, nonce, holds }: Stored) -> Self {
        let (holds, details, upkeep) = match holds {
            StoredContents::UnfinishedRestore => {
                (Contents::UnfinishedRestore, BackupDetails::default(), BackupUpkeep::default())
            }
            StoredContents::Backup { origin, state, details, upkeep } => {
                (Contents::Backup { origin, state }, details, upkeep)
            }
        };
        Self { schema_version, cluster_id, nonce, holds, details, upkeep }
    }
}

impl From<Placeholder> for Stored {
    fn from(Placeholder { schema_version, cluster_id, nonce, holds, details, upkeep }: Placeholder) -> Self {
        let holds = match holds {
            Contents::UnfinishedRestore => StoredContents::UnfinishedRestore,
            Contents::Backup { origin, state } => StoredContents::Backup { origin, state, details, upkeep },
        };
        Self { schema_version, cluster_id, nonce, holds }
    }
}

/// See [`Placeholder::holds`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Contents {
    /// What a restore has written so far.
    UnfinishedRestore,
    /// A backup.
    Backup {
        /// The checksum of the source's first seal, which distinguishes clusters of the same name.
        origin: Option<String>,
        /// `None` until the first run has finished.
        state: Option<BackupState>,
    },
}

/// How far a backup is complete.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BackupState {
    /// Objects beyond this point belong to a run that has not finished.
    pub end: LogPoint,
    /// The checksum of the chunk at `end`, which distinguishes the source from a copy that has diverged.
    pub end_checksum: Option<String>,
    /// The backup holds every write that was acknowledged until this time.
    pub taken_at: UnixMillis,
    /// The stretches of the log that it holds: the chunk after which each begins, and its last one. A new one begins
    /// where the source had deleted chunks before a run could copy them.
    pub stretches: Vec<(ChunkSeq, ChunkSeq)>,
    /// The stored size of the log after its newest snapshot.
    pub log_bytes: u64,
}

impl Placeholder {
    /// `nonce` must be random.
    pub fn new(cluster_id: &str, nonce: Nonce, holds: Contents) -> Self {
        let cluster_id = cluster_id.to_owned();
        let details = BackupDetails::default();
        Self { schema_version: SCHEMA_VERSION, cluster_id, nonce, holds, details, upkeep: BackupUpkeep::default() }
    }

    /// Why no cluster can run here.
    pub fn refusal(&self) -> &'static str {
        match self.holds {
            Contents::UnfinishedRestore => "it marks an unfinished restore: wait for `netsy restore`, or run it again",
            Contents::Backup { .. } => "it marks a backup: restore it into an empty prefix with `netsy restore`",
        }
    }
}

impl Placeholder {
    pub fn details(&self) -> BackupDetails {
        self.details.clone()
    }

    /// Only a backup stores them.
    pub fn with_details(self, details: BackupDetails) -> Self {
        Self { details, ..self }
    }
}

impl JsonObject for Placeholder {
    const WHAT: &'static str = "the placeholder cluster.json";

    fn schema_version(&self) -> u32 {
        self.schema_version
    }

    fn check(&self) -> Result<(), ManifestError> {
        netsy_api::ids::check_name("cluster_id", &self.cluster_id).map_err(|e| ManifestError::Invalid(e.to_string()))
    }
}

/// Either content of `cluster.json`.
#[derive(Clone, Debug)]
#[allow(clippy::large_enum_variant, reason = "only one is in memory at a time")]
pub enum ClusterObject {
    /// A cluster.
    Manifest(Box<ClusterManifest>),
    /// No cluster.
    Placeholder(Placeholder),
}

impl ClusterObject {
    /// `None` if there is no such object.
    pub async fn read(bucket: &dyn Bucket) -> Result<Option<(Self, Version)>, ReadError> {
        let Some(object) = retried(bucket, || bucket.get(layout::CLUSTER)).await? else { return Ok(None) };
        Ok(Some((Self::decode(&object.bytes)?, object.version)))
    }

    pub fn decode(json: &[u8]) -> Result<Self, ReadError> {
        let decoded = match Placeholder::from_json(json) {
            Ok(placeholder) => Ok(Self::Placeholder(placeholder)),
            Err(_) => ClusterManifest::from_json(json).map(|manifest| Self::Manifest(Box::new(manifest))),
        };
        decoded.map_err(|error| ReadError::manifest(layout::CLUSTER, &error))
    }

    /// Writes it by compare-and-swap. Returns `None` if another write came first.
    pub async fn swap(&self, bucket: &dyn Bucket, expected: Option<&Version>) -> Result<Option<Version>, ReadError> {
        let json = match self {
            Self::Manifest(manifest) => manifest.to_json(),
            Self::Placeholder(placeholder) => placeholder.to_json(),
        };
        let json = json.map_err(|error| ReadError::manifest(layout::CLUSTER, &error))?;
        let is_mine = |found: &[u8]| found == json;
        Ok(match swap_resolved(bucket, layout::CLUSTER, expected, json.clone().into(), &is_mine).await? {
            Resolved::Mine(version) => Some(version),
            Resolved::Theirs(_) | Resolved::Missing => None,
        })
    }
}
