//! The objects through which members agree on importing etcd's data directories (docs/internals/file-format.md).

use crate::control::extras;
use crate::control::manifest::{ClusterManifest, JsonObject, ManifestError, SCHEMA_VERSION};
use netsy_api::ids::{Nonce, UnixMillis};
use netsy_objects::layout::MemberId;
use serde::{Deserialize, Serialize};

/// What one etcd data directory holds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DirectorySummary {
    /// etcd's cluster ID.
    pub cluster_id: MemberId,
    /// etcd's member ID.
    pub member_id: MemberId,
    /// `etcdutl snapshot restore` wrote it, and etcd has not served from it.
    pub restored: bool,
    /// A hash of the data if it is `restored`, and otherwise the position of its WAL.
    pub contents: String,
    /// When its WAL was last modified, which tells two restores of one snapshot apart.
    pub written_at: UnixMillis,
    /// The database has the effect of every Raft entry up to this index.
    pub applied: u64,
    /// The index of the last write in the WAL that the database may lack, or 0.
    pub last_pending: u64,
}

/// A voting member of the etcd cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EtcdMember {
    /// etcd's member ID.
    pub id: MemberId,
    /// Empty if it was added and never started.
    pub name: String,
    /// Its peer URLs.
    pub peer_urls: Vec<String>,
}

/// The import that created a cluster. `cluster.json` keeps it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImportRecord {
    /// Different for every import.
    pub id: Nonce,
    /// The directories that were compared, beginning with the imported one.
    pub sources: Vec<DirectorySummary>,
    /// The members of the new cluster.
    pub members: Vec<EtcdMember>,
}

impl ImportRecord {
    /// `None` for a cluster that was not imported.
    pub fn of(manifest: &ClusterManifest) -> Option<Self> {
        extras::ETCD_IMPORT.get(&manifest.extra)
    }

    /// Every release keeps the field when it rewrites the manifest.
    pub fn record(&self, manifest: &mut ClusterManifest) {
        extras::ETCD_IMPORT.set(&mut manifest.extra, self);
    }
}

/// `import/MEMBER.json`, which only that member writes. Its data directory has a copy once it has joined.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImportReport {
    schema_version: u32,
    /// The member's data directory.
    pub directory: DirectorySummary,
    /// Different at every start.
    pub nonce: Nonce,
    /// The nonces of the other members' reports. A report that has a member's nonce is newer than that member's start.
    pub seen: Vec<Nonce>,
    /// The import that the member has joined with this directory.
    pub joined: Option<Nonce>,
    /// Missing for a lone member, a restored directory, and a release that neither writes nor reads it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub digests: Option<Digests>,
}

/// What members compare to find one whose data has diverged.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Digests {
    /// The revisions that the database has.
    pub span: Span,
    /// A hash of its leases, users and roles.
    pub leases_and_auth: String,
    /// One for each span that it shares with another member.
    pub keys: Vec<KeysDigest>,
}

impl Digests {
    /// The hash of the keys in `span`, once the member has computed it.
    pub fn of_keys(&self, span: Span) -> Option<&str> {
        self.keys.iter().find(|digest| digest.span == span).map(|digest| digest.hash.as_str())
    }
}

/// A hash of the keys at the start of a span, and of their changes within it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeysDigest {
    /// What was hashed.
    pub span: Span,
    /// In hexadecimal.
    pub hash: String,
}

/// A range of etcd's revisions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Span {
    /// The first, or 0 if nothing was compacted.
    pub compacted: i64,
    /// The last.
    pub revision: i64,
}

impl Span {
    /// The revisions that are in both.
    pub fn shared_with(self, other: Self) -> Option<Self> {
        let shared =
            Self { compacted: self.compacted.max(other.compacted), revision: self.revision.min(other.revision) };
        (shared.compacted <= shared.revision).then_some(shared)
    }
}

impl ImportReport {
    /// `nonce` must be random.
    pub fn new(directory: DirectorySummary, nonce: Nonce) -> Self {
        Self { schema_version: SCHEMA_VERSION, directory, nonce, seen: vec![], joined: None, digests: None }
    }
}

/// `import/lock.json`: only its holder may fill or replace the prefix.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImportLock {
    schema_version: u32,
    /// `None` once it is released.
    pub holder: Option<MemberId>,
    /// Different in every write.
    pub nonce: Nonce,
    /// Set while an earlier cluster is being moved away.
    pub archive: Option<Archive>,
}

/// Where an earlier cluster's objects go.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Archive {
    /// The key prefix, relative to the cluster's.
    pub prefix: String,
    /// Every object is copied, so the originals may be deleted.
    pub is_complete: bool,
}

impl ImportLock {
    /// `nonce` must be random.
    pub fn new(holder: Option<MemberId>, nonce: Nonce, archive: Option<Archive>) -> Self {
        Self { schema_version: SCHEMA_VERSION, holder, nonce, archive }
    }
}

impl JsonObject for ImportReport {
    const WHAT: &'static str = "the report of an etcd data directory";

    fn schema_version(&self) -> u32 {
        self.schema_version
    }

    fn check(&self) -> Result<(), ManifestError> {
        Ok(())
    }
}

impl JsonObject for ImportLock {
    const WHAT: &'static str = "the import lock";

    fn schema_version(&self) -> u32 {
        self.schema_version
    }

    fn check(&self) -> Result<(), ManifestError> {
        Ok(())
    }
}
