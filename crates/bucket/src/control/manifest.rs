//! The JSON objects: manifest (R1), elector lock, registrations and snapshot manifests.
//!
//! Objects that are written by compare-and-swap preserve unknown fields, so that an older node does not undo what a
//! newer one wrote. A `schema_version` above [`SCHEMA_VERSION`] is rejected. A snapshot manifest is never
//! rewritten, and an unknown field in it is rejected, because it might change the meaning of the parts.

use crate::read::ReadError;
use netsy_api::ids::{
    ChunkSeq, Incarnation, LogIndex, NodeId, Nonce, Position, Revision, Session, Term, UnixMillis, check_name,
};
use netsy_objects::layout::MemberId;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;

pub use netsy_api::process::{ProcessId, Recovered, Voter};

/// The version of JSON objects at [feature level](crate::control::feature_level) 1.
pub const FIRST_SCHEMA_VERSION: u32 = 2;
/// The version of the JSON objects that are written. It adds the field `checksum`.
pub const SCHEMA_VERSION: u32 = 3;
const CHECKSUM_FIELD: &str = "checksum";
/// The largest JSON object read, in bytes.
pub const JSON_BYTES_MAX: usize = 64 << 20;

/// Why a JSON object cannot be used.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ManifestError {
    /// It is damaged or fails validation.
    Invalid(String),
    /// A newer netsy wrote it.
    Unsupported(String),
}

impl ReadError {
    pub(crate) fn manifest(key: &str, error: &ManifestError) -> Self {
        match error {
            ManifestError::Unsupported(reason) => {
                ReadError::Unsupported { key: key.to_string(), reason: reason.clone() }
            }
            ManifestError::Invalid(_) => Self::bad(key, error),
        }
    }
}

impl fmt::Display for ManifestError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ManifestError::Invalid(reason) | ManifestError::Unsupported(reason) => f.write_str(reason),
        }
    }
}

impl std::error::Error for ManifestError {}

fn unreadable(what: &str, error: serde_json::Error) -> ManifestError {
    ManifestError::Invalid(format!("{what} cannot be read: {error}"))
}

/// Checks an object's size, version and checksum. Returns its other fields, or `None` if it needs no checksum and has none.
fn verified_fields(what: &str, bytes: &[u8]) -> Result<Option<serde_json::Value>, ManifestError> {
    if bytes.len() > JSON_BYTES_MAX {
        let size = bytes.len();
        return Err(ManifestError::Invalid(format!("{what} has {size} bytes, at most {JSON_BYTES_MAX} are read")));
    }

    // Check the version first: this binary cannot validate the fields of a newer schema.
    #[derive(Deserialize)]
    struct Versioned {
        schema_version: u32,
        checksum: Option<serde::de::IgnoredAny>,
    }
    let bad = |error| unreadable(what, error);
    let Versioned { schema_version: version, checksum } = serde_json::from_slice(bytes).map_err(bad)?;
    if !(FIRST_SCHEMA_VERSION..=SCHEMA_VERSION).contains(&version) {
        return Err(ManifestError::Unsupported(format!(
            "{what} has schema_version {version}, this binary reads {FIRST_SCHEMA_VERSION} and {SCHEMA_VERSION}: \
             use a newer netsy"
        )));
    }

    // One flipped bit turns version 3 into 2, so a checksum is verified wherever there is one.
    if version != SCHEMA_VERSION && checksum.is_none() {
        return Ok(None);
    }

    let mut fields: Extra = serde_json::from_slice(bytes).map_err(bad)?;
    let stored = fields.shift_remove(CHECKSUM_FIELD);
    let content = serde_json::Value::Object(fields);
    if stored != Some(checksum_of(&content)) {
        return Err(ManifestError::Invalid(format!("{what} does not match its checksum: it is damaged or was edited")));
    }
    Ok(Some(content))
}

/// Whether `bytes` are no JSON object with a version, or do not match their checksum. An object that is intact but
/// fails validation, or that has a newer format, is not corrupt.
pub fn is_corrupt(bytes: &[u8]) -> bool {
    matches!(verified_fields("the object", bytes), Err(ManifestError::Invalid(_)))
}

/// Encoding, decoding and validation shared by all JSON objects.
pub trait JsonObject: Serialize + DeserializeOwned {
    /// Its name in errors.
    const WHAT: &'static str;

    /// The version it was written with.
    fn schema_version(&self) -> u32;

    /// Validates the invariants among its fields.
    fn check(&self) -> Result<(), ManifestError>;

    /// A better error than a missing field, where `bytes` are another kind of object.
    fn other_kind(_bytes: &[u8]) -> Option<ManifestError> {
        None
    }

    /// Decodes and validates the object.
    fn from_json(bytes: &[u8]) -> Result<Self, ManifestError> {
        let object: Self = match verified_fields(Self::WHAT, bytes)? {
            Some(fields) => serde_json::from_value(fields)
                .map_err(|error| Self::other_kind(bytes).unwrap_or_else(|| unreadable(Self::WHAT, error)))?,
            None => serde_json::from_slice(bytes).map_err(|error| unreadable(Self::WHAT, error))?,
        };
        object.check()?;
        Ok(object)
    }

    /// Validates and encodes the object, indented for human readers.
    fn to_json(&self) -> Result<Vec<u8>, ManifestError> {
        self.check()?;
        let bad = |e| ManifestError::Invalid(format!("{} cannot be written: {e}", Self::WHAT));
        let mut content = serde_json::to_value(self).map_err(bad)?;
        if self.schema_version() >= SCHEMA_VERSION {
            content[CHECKSUM_FIELD] = checksum_of(&content);
        }
        let mut bytes = serde_json::to_vec_pretty(&content).map_err(bad)?;
        bytes.push(b'\n');
        Ok(bytes)
    }
}

/// CRC-64/NVME of the compact JSON text, so that indentation does not matter.
fn checksum_of(content: &serde_json::Value) -> serde_json::Value {
    format!("{:016x}", crate::format::crc::checksum(content.to_string().as_bytes())).into()
}

/// Fields without a struct member, preserved verbatim.
pub type Extra = serde_json::Map<String, serde_json::Value>;

/// `cluster.json`: the manifest (R1). Written by compare-and-swap only.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterManifest {
    /// [`FIRST_SCHEMA_VERSION`] or [`SCHEMA_VERSION`].
    pub schema_version: u32,
    /// The cluster's name.
    pub cluster_id: String,
    /// The newest term.
    pub term: Term,
    /// The Primary of that term.
    pub primary: ProcessId,
    /// The previous Primary, from which a new one determines whether it must wait out a read lease (R9).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub previous: Option<ProcessId>,
    /// The session of a Primary that permanently released its read lease (R9).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub released: Option<Session>,
    /// The nodes that count toward quorum.
    pub voters: Vec<Voter>,
    /// -1 for a majority, 0 for object storage, or N for N replica receipts.
    pub quorum: i64,
    /// The minimum number of disks that must hold a write for it to commit without the bucket.
    pub copies_min: u32,
    /// The longest read lease that a Primary may take, milliseconds (R9).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub read_lease_ms: Option<u64>,
    /// Incremented by every write.
    pub config_version: u64,
    /// Different in every write.
    pub nonce: Nonce,
    /// etcd member IDs. An ID is never reassigned to another node.
    pub members: BTreeMap<NodeId, MemberId>,
    /// The latest recovery from quorum loss (R12).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recovered: Option<Recovered>,
    /// The database whose log the recovery kept. Every election needs it until a Primary has uploaded that log.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kept: Option<Voter>,
    /// Additional fields, including any from a newer netsy.
    #[serde(flatten)]
    pub extra: Extra,
}

impl JsonObject for ClusterManifest {
    const WHAT: &'static str = "the manifest cluster.json";

    fn other_kind(bytes: &[u8]) -> Option<ManifestError> {
        if let Ok(claim) = crate::control::claim::Claim::from_json(bytes) {
            return Some(ManifestError::Unsupported(claim.refusal()));
        }

        let placeholder = crate::control::placeholder::Placeholder::from_json(bytes).ok()?;
        Some(ManifestError::Unsupported(placeholder.refusal().to_owned()))
    }

    fn schema_version(&self) -> u32 {
        self.schema_version
    }

    fn check(&self) -> Result<(), ManifestError> {
        let bad = |text: String| Err(ManifestError::Invalid(format!("{}: {text}", Self::WHAT)));
        check_name("cluster_id", &self.cluster_id)
            .map_err(|e| ManifestError::Invalid(format!("{}: {e}", Self::WHAT)))?;
        self.check_feature_level()?;
        self.check_elections()?;
        self.check_encryption()?;

        if self.term.0 == 0 || self.config_version == 0 {
            return bad(format!("term {} and config_version {} begin at 1", self.term, self.config_version));
        }
        if self.quorum < -1 {
            return bad(format!("quorum is {}: use -1 (majority), 0 (object storage) or replicas", self.quorum));
        }
        if self.copies_min == 0 {
            return bad("copies_min is 0: a write is on at least 1 disk".to_string());
        }

        let mut names: Vec<&NodeId> = self.voters.iter().map(|voter| &voter.node_id).collect();
        names.sort();
        if let Some(pair) = names.windows(2).find(|pair| pair[0] == pair[1]) {
            return bad(format!("voter {} stands twice", pair[0]));
        }

        let mut ids: Vec<&MemberId> = self.members.values().collect();
        ids.sort();
        if let Some(pair) = ids.windows(2).find(|pair| pair[0] == pair[1]) {
            return bad(format!("member id {:016x} stands twice", pair[0].0));
        }
        Ok(())
    }
}

/// `elector.json`: the elector's lock. Written by compare-and-swap only.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ElectorLock {
    /// [`FIRST_SCHEMA_VERSION`] or [`SCHEMA_VERSION`].
    pub schema_version: u32,
    /// The cluster's name.
    pub cluster_id: String,
    /// The holder's node.
    pub node_id: NodeId,
    /// The holder's process.
    pub session: Session,
    /// The holder's peer address.
    pub address: String,
    /// Incremented by every renewal.
    pub counter: u64,
    /// Different in every write.
    pub nonce: Nonce,
    /// Additional fields, including any from a newer netsy.
    #[serde(flatten)]
    pub extra: Extra,
}

impl JsonObject for ElectorLock {
    const WHAT: &'static str = "the elector lock elector.json";

    fn schema_version(&self) -> u32 {
        self.schema_version
    }

    fn check(&self) -> Result<(), ManifestError> {
        check_name("cluster_id", &self.cluster_id).map_err(|e| ManifestError::Invalid(format!("{}: {e}", Self::WHAT)))
    }
}

/// `nodes/{node_id}.json`: a registration. Written by compare-and-swap only.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Registration {
    /// [`FIRST_SCHEMA_VERSION`] or [`SCHEMA_VERSION`].
    pub schema_version: u32,
    /// The cluster's name.
    pub cluster_id: String,
    /// The node.
    pub node_id: NodeId,
    /// Its database.
    pub incarnation: Incarnation,
    /// The database's boot counter. A database with a lower one was restored from a backup (R11).
    pub boot: u64,
    /// Whether the node stopped gracefully, so that health checks may ignore it.
    pub stopped: bool,
    /// Where clients reach it, as URLs.
    pub client_urls: Vec<String>,
    /// Where peers reach it, as URLs.
    pub peer_urls: Vec<String>,
    /// The version of the node's binary.
    pub version: String,
    /// Different in every write, except the one that sets `stopped`.
    pub nonce: Nonce,
    /// Additional fields, including any from a newer netsy.
    #[serde(flatten)]
    pub extra: Extra,
}

impl JsonObject for Registration {
    const WHAT: &'static str = "a registration";

    fn schema_version(&self) -> u32 {
        self.schema_version
    }

    fn check(&self) -> Result<(), ManifestError> {
        check_name("cluster_id", &self.cluster_id)
            .map_err(|e| ManifestError::Invalid(format!("the registration of {}: {e}", self.node_id)))?;
        if self.boot == 0 {
            return Err(ManifestError::Invalid(format!("the registration of {}: boot begins at 1", self.node_id)));
        }
        Ok(())
    }
}

/// A run of entries with the same term, from the end of the previous run to `last_index` (R7).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TermRun {
    /// The term.
    pub term: Term,
    /// The last entry that has it.
    pub last_index: LogIndex,
}

/// One part of a snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SnapshotPart {
    /// Its key, often under an older snapshot's prefix.
    pub key: String,
    /// SHA-256 of its uncompressed body; in an encrypted snapshot, an HMAC of that.
    pub sha256: String,
    /// Stored size.
    pub bytes: u64,
    /// Position of its first row.
    pub first_position: Position,
    /// Position of its last row.
    pub last_position: Position,
    /// Number of rows.
    pub rows: u64,
    /// CRC-64/NVME over its rows' stored frames, uncompressed.
    #[serde(with = "hex64")]
    pub rows_crc: u64,
    /// Length of those frames in bytes.
    pub rows_bytes: u64,
}

/// `snapshots/{index}/manifest.json`: the state after entry `last_index`, and where its rows are.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SnapshotManifest {
    /// [`FIRST_SCHEMA_VERSION`] or [`SCHEMA_VERSION`].
    pub schema_version: u32,
    /// The cluster's name.
    pub cluster_id: String,
    /// The last chunk covered.
    pub seq: ChunkSeq,
    /// That chunk's term.
    pub term: Term,
    /// That chunk's last entry: the snapshot's index.
    pub last_index: LogIndex,
    /// The term runs of all entries up to `last_index`, in order.
    pub runs: Vec<TermRun>,
    /// The position of the first mutation after it.
    pub next_position: Position,
    /// The store's revision.
    pub revision: Revision,
    /// The lowest readable revision; 0 if nothing was compacted.
    pub compact_revision: Revision,
    /// CRC-64/NVME over the stored frames of all rows, in order. It does not depend on the part boundaries.
    #[serde(with = "hex64")]
    pub state_digest: u64,
    /// Number of rows.
    pub rows: u64,
    /// The index of the snapshot whose parts this one uses, if any.
    pub base: Option<LogIndex>,
    /// The node that wrote it.
    pub node_id: NodeId,
    /// The process that wrote it.
    pub session: Session,
    /// When it was started, by the writer's clock. Retention counts from this time, if a second witness agrees.
    pub created_at: UnixMillis,
    /// The version of the binary that wrote it.
    pub version: String,
    /// The parts, in position order.
    pub parts: Vec<SnapshotPart>,
}

impl SnapshotManifest {
    /// Length of all rows' stored frames, uncompressed.
    pub fn rows_bytes(&self) -> u64 {
        self.parts.iter().map(|part| part.rows_bytes).fold(0, u64::saturating_add)
    }
}

impl JsonObject for SnapshotManifest {
    const WHAT: &'static str = "the snapshot manifest";

    fn schema_version(&self) -> u32 {
        self.schema_version
    }

    fn check(&self) -> Result<(), ManifestError> {
        let bad =
            |text: String| Err(ManifestError::Invalid(format!("the manifest of snapshot {}: {text}", self.last_index)));
        check_name("cluster_id", &self.cluster_id).map_err(|e| ManifestError::Invalid(e.to_string()))?;

        // Every entry has at least one row, so the positions keep ahead of the indexes.
        if self.seq.0 == 0 || self.term.0 == 0 || self.revision.0 < 1 || self.next_position.0 <= self.last_index.0 {
            return bad(format!(
                "seq {}, term {}, revision {} or next_position {} cannot be",
                self.seq, self.term, self.revision, self.next_position
            ));
        }

        // The last run's term may be below the snapshot's, because a seal has no entries.
        let mut before = TermRun { term: Term(0), last_index: LogIndex(0) };
        for run in &self.runs {
            if run.term <= before.term || run.last_index <= before.last_index || run.term > self.term {
                return bad(format!("run of term {} to index {} is out of order", run.term, run.last_index));
            }
            before = *run;
        }
        if before.last_index != self.last_index {
            return bad(format!("its runs end at index {}", before.last_index));
        }

        if self.base.is_some_and(|base| base >= self.last_index) {
            return bad("its base is not older".to_string());
        }

        let mut at = Position(0);
        let mut rows = 0u64;
        let mut digest = 0;
        for part in &self.parts {
            if part.first_position <= at || part.last_position < part.first_position || part.rows == 0 {
                return bad(format!("part {} is empty or out of order", part.key));
            }
            if part.bytes > crate::format::FILE_BYTES_MAX {
                return bad(format!("part {} has {} bytes", part.key, part.bytes));
            }
            match netsy_objects::layout::parse_snapshot(&part.key) {
                Some(netsy_objects::layout::SnapshotKey::Part { index, first, sha256 })
                    if index <= self.last_index && first == part.first_position && sha256 == part.sha256 => {}
                _ => return bad(format!("part {} has a key that does not fit it", part.key)),
            }
            at = part.last_position;
            rows = rows.saturating_add(part.rows);
            digest = crate::format::crc::combine(digest, part.rows_crc, part.rows_bytes);
        }

        if at >= self.next_position {
            return bad(format!("its parts reach position {at}, next_position is {}", self.next_position));
        }
        if rows != self.rows || digest != self.state_digest {
            return bad(format!("its parts have {rows} rows and digest {digest:016x}, it names others"));
        }
        Ok(())
    }
}

mod hex64 {
    use serde::{Deserialize, Deserializer, Serializer};

    pub fn serialize<S: Serializer>(value: &u64, s: S) -> Result<S::Ok, S::Error> {
        s.collect_str(&format_args!("{value:016x}"))
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(d: D) -> Result<u64, D::Error> {
        let text = String::deserialize(d)?;
        let is_16_hex_digits = text.len() == 16 && text.bytes().all(|b| b.is_ascii_hexdigit());
        match u64::from_str_radix(&text, 16) {
            Ok(number) if is_16_hex_digits => Ok(number),
            _ => Err(serde::de::Error::custom(format!("{text:?} is not 16 hexadecimal digits"))),
        }
    }
}
