//! Writes what a cluster with a given log leaves behind: its bucket, a node's database and a snapshot for etcd.

use futures::stream;
use netsy_api::ids::{
    ChunkSeq, ClusterIdentity, Incarnation, LogIndex, NodeId, Nonce, Position, Revision, Session, Term, UnixMillis,
};
use netsy_api::log::{Entry, Row};
use netsy_backup::State;
use netsy_bucket::control::encryption_state::EncryptionState;
use netsy_bucket::control::feature_level::FeatureLevel;
use netsy_bucket::control::manifest::{ClusterManifest, ProcessId, SCHEMA_VERSION, TermRun, Voter};
use netsy_bucket::control::placeholder::ClusterObject;
use netsy_bucket::control::provenance::Provenance;
use netsy_bucket::control::reach::LogReach;
use netsy_bucket::control::replication::Replication;
use netsy_bucket::encryption::wrapping::{LocalKey, WrappingKey};
use netsy_bucket::encryption::{KeySettings, KeyedBucket};
use netsy_bucket::format::{ChunkMeta, LogPoint};
use netsy_bucket::log::{NewChunk, ObjectLog};
use netsy_bucket::snapshot::{SnapshotOptions, SnapshotSpec, write_snapshot};
use netsy_etcd_files::{EtcdSnapshot, KeyHistory, Outline};
use netsy_localdb::{Batch, KeyChange, LocalDb, OpenOptions};
use netsy_objects::BucketConfig;
use std::convert::Infallible;
use std::io;
use std::path::Path;
use std::sync::Arc;

pub const CLUSTER: &str = "model";
pub const TERM: Term = Term(1);
const SESSION: Session = Session(1);

/// The wrapping keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Key {
    OfNodes = 1,
    Offline = 2,
}

pub fn settings(keys: &[Key]) -> KeySettings {
    let local = |key: &Key| -> Arc<dyn WrappingKey> { Arc::new(LocalKey::new([*key as u8; 32])) };
    KeySettings { wrapping_keys: keys.iter().map(local).collect(), required: false }
}

pub async fn open(directory: &Path, keys: &[Key]) -> KeyedBucket {
    settings(keys).attach(netsy_objects::open(&BucketConfig::file(directory)).await.unwrap().data)
}

pub async fn open_read_only(directory: &Path, keys: &[Key]) -> KeyedBucket {
    settings(keys).attach(netsy_objects::open_read_only(&BucketConfig::file(directory)).await.unwrap())
}

/// Entries with the positions of their first rows.
pub type Log = [(Position, Arc<Entry>)];

fn rows(log: &Log) -> Vec<Row> {
    log.iter().flat_map(|(position, entry)| entry.rows(*position)).collect()
}

fn state_of(log: &Log) -> State {
    let mut state = State::default();
    for row in rows(log) {
        state.apply(&row, b"");
    }
    state
}

fn node(name: &str) -> NodeId {
    NodeId::new(name).unwrap()
}

/// The seal is chunk 1, and each entry has a chunk of its own.
pub fn end_of(log: &Log) -> LogPoint {
    LogPoint {
        seq: ChunkSeq(log.len() as u64 + 1),
        term: TERM,
        last_index: LogIndex(log.len() as u64),
        last_term: TERM,
        next_position: Position(rows(log).len() as u64 + 1),
        revision: log.last().map_or(Revision(1), |(_, entry)| entry.revision),
    }
}

/// Uploads the last entry of `log`, or the seal if it has none.
pub async fn upload_last(bucket: &KeyedBucket, log: &Log, created_at: UnixMillis) {
    let first_index = LogIndex(log.len().max(1) as u64);
    let first_position = log.last().map_or(Position(1), |(position, _)| *position);
    let meta = ChunkMeta {
        cluster_id: CLUSTER.into(),
        node_id: node("n1"),
        session: SESSION,
        seq: end_of(log).seq,
        term: TERM,
        first_index,
        last_index: LogIndex(first_index.0 - 1),
        first_position,
        last_position: Position(first_position.0 - 1),
        created_at,
    };
    let entries = Vec::from_iter(log.last().map(|(_, entry)| entry.clone()));
    ObjectLog::new(bucket.clone(), CLUSTER).create(&NewChunk::encode(meta, &entries).unwrap()).await.unwrap();
}

pub async fn upload_snapshot(bucket: &KeyedBucket, log: &Log, created_at: UnixMillis) {
    let covers = end_of(log);
    let spec = SnapshotSpec {
        cluster_id: CLUSTER.into(),
        node_id: node("n1"),
        session: SESSION,
        covers,
        runs: vec![TermRun { term: TERM, last_index: covers.last_index }],
        compact_revision: state_of(log).compact_revision,
        created_at,
        version: "model".into(),
    };
    let rows = stream::iter([Ok::<_, Infallible>(rows(log))]);
    write_snapshot(bucket, spec, rows, None, SnapshotOptions::default()).await.unwrap();
}

/// Of three voters that have uploaded `log`.
pub fn manifest(bucket: &KeyedBucket, replication: Replication, log: &Log) -> ClusterManifest {
    let voter = |number: u128| Voter { node_id: node(&format!("n{number}")), incarnation: Incarnation(number) };
    let mut manifest = ClusterManifest {
        schema_version: SCHEMA_VERSION,
        cluster_id: CLUSTER.into(),
        term: TERM,
        released: None,
        primary: ProcessId { node_id: node("n1"), incarnation: Incarnation(1), session: SESSION },
        previous: None,
        voters: (1..=3).map(voter).collect(),
        quorum: replication.quorum.into(),
        copies_min: replication.copies_min,
        read_lease_ms: None,
        config_version: 1,
        nonce: Nonce(log.len() as u128),
        members: Default::default(),
        recovered: None,
        kept: None,
        extra: Default::default(),
    };

    manifest.raise_feature_level(FeatureLevel::MIN);
    manifest.set_cluster_uid(ClusterIdentity(7));
    LogReach::from(&end_of(log)).record(&mut manifest.extra);
    if let Some(key) = bucket.keyring().and_then(|keyring| keyring.current()) {
        manifest.set_encryption(EncryptionState { key, plaintext_remains: false });
    }
    manifest
}

pub async fn write_manifest(bucket: &KeyedBucket, manifest: ClusterManifest) {
    let version = ClusterObject::read(&**bucket).await.unwrap().map(|(_, version)| version);
    ClusterObject::Manifest(Box::new(manifest)).swap(&**bucket, version.as_ref()).await.unwrap().unwrap();
}

pub fn write_database(directory: &Path, log: &Log) {
    std::fs::create_dir_all(directory).unwrap();
    let (mut writer, ..) = LocalDb::open(directory, &OpenOptions::new(CLUSTER)).unwrap();
    let batch = Batch { entries: log, visible_index: None, uploaded: None, delete: &[], promised_term: Some(TERM) };
    writer.commit(&batch).unwrap();
}

/// It has no hash at its end.
pub fn write_etcd_snapshot(path: &Path, log: &Log, provenance: &Provenance) {
    let state = state_of(log);
    let outline = Outline {
        index: LogIndex(log.len() as u64),
        term: TERM,
        compact_revision: state.compact_revision,
        leases: state.leases.keys().map(|id| (*id, 600)).collect(),
        auth: &netsy_mvcc::auth::auth_state(&state.records).unwrap(),
        storage_version: "3.6.0",
        provenance,
    };
    let mut bytes = vec![];
    EtcdSnapshot::plan(&outline, KeyRows(rows(log))).unwrap().write(&mut bytes).unwrap();
    std::fs::write(path, bytes).unwrap();
}

struct KeyRows(Vec<Row>);

impl KeyHistory for KeyRows {
    fn for_each_key(&self, visit: impl FnMut(KeyChange<'_>) -> io::Result<()>) -> io::Result<()> {
        self.for_each_value(visit)
    }

    fn for_each_value(&self, visit: impl FnMut(KeyChange<'_>) -> io::Result<()>) -> io::Result<()> {
        self.0.iter().filter(|row| row.mutation.is_key_change()).map(Row::borrowed).try_for_each(visit)
    }
}
