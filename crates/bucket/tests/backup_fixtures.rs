//! A revision bump and a backup's placeholder as this version writes them, which later versions must read.
//!
//! `cargo test -p netsy-bucket --test bucket -- --ignored backup_fixtures::` writes the fixtures.
//! Do that only under new names.

use netsy_api::ids::{
    ChunkSeq, ClusterIdentity, LogIndex, NodeId, Nonce, Position, Revision, Session, Term, UnixMillis,
};
use netsy_api::log::{Entry, Mutation};
use netsy_bucket::control::manifest::{ClusterManifest, JsonObject};
use netsy_bucket::control::placeholder::{BackupDetails, BackupState, Contents, Placeholder};
use netsy_bucket::control::replication::Replication;
use netsy_bucket::format::{ChunkMeta, FormatError, LogPoint, decode_chunk, encode_chunk};
use netsy_mvcc::{Store, StoreConfig};
use std::sync::Arc;

const CHUNK: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/chunk-v2-bump.netsy");
const PLACEHOLDER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/backup-v3.json");
const DETAILED: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/backup-v3-details.json");
const REPLICATED: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/backup-v3-replication.json");
const REPLICATION: Replication = Replication { quorum: 0, copies_min: 3, voters_elect: Some(true) };
const DETAILS: BackupDetails = BackupDetails {
    cluster_uid: Some(ClusterIdentity(0xabc)),
    retention_ms: Some(86_400_000),
    replication: None,
    location: None,
    data_key: None,
};
const TIME: UnixMillis = UnixMillis(1_700_000_000_000);

/// A compaction to revision 1, then a bump that claims to follow `from`.
fn entries(from: i64) -> [Arc<Entry>; 2] {
    let revision = Revision(1);
    let mutations = vec![Mutation::Compact { revision }];
    let compaction = Entry { index: LogIndex(1), term: Term(1), time: TIME, revision, mutations };
    [compaction, Entry::bump(LogIndex(2), Term(1), TIME, Revision(from), Revision(900))].map(Arc::new)
}

fn chunk(entries: &[Arc<Entry>]) -> Result<Vec<u8>, FormatError> {
    let meta = ChunkMeta {
        cluster_id: "fixture".into(),
        node_id: NodeId::new("n1").unwrap(),
        session: Session(1),
        seq: ChunkSeq(1),
        term: Term(1),
        first_index: LogIndex(1),
        last_index: LogIndex(2),
        first_position: Position(1),
        last_position: Position(3),
        created_at: TIME,
    };
    Ok(encode_chunk(&meta, entries)?.bytes.into())
}

fn placeholder() -> Placeholder {
    let end = LogPoint { seq: ChunkSeq(9), ..LogPoint::START };
    let stretches = vec![(ChunkSeq(0), ChunkSeq(9))];
    let state = Some(BackupState {
        end,
        end_checksum: Some("fedcba9876543210".into()),
        taken_at: TIME,
        stretches,
        log_bytes: 1000,
    });
    Placeholder::new("fixture", Nonce(1), Contents::Backup { origin: Some("0123456789abcdef".into()), state })
}

fn with_replication() -> Placeholder {
    placeholder().with_details(BackupDetails { replication: Some(REPLICATION), ..DETAILS })
}

#[test]
#[ignore = "writes the fixtures"]
fn write_fixtures() {
    std::fs::write(CHUNK, chunk(&entries(1)).unwrap()).unwrap();
    std::fs::write(PLACEHOLDER, placeholder().to_json().unwrap()).unwrap();
    std::fs::write(DETAILED, placeholder().with_details(DETAILS).to_json().unwrap()).unwrap();
    std::fs::write(REPLICATED, with_replication().to_json().unwrap()).unwrap();
}

#[test]
fn a_bump_raises_the_revision_compacts_and_can_be_rolled_back() {
    let [compaction, bump] = decode_chunk(&std::fs::read(CHUNK).unwrap().into()).unwrap().entries.try_into().unwrap();
    let mut store = Store::new(StoreConfig::default());
    store.apply(compaction).unwrap();
    store.apply(bump.clone()).unwrap();
    store.rollback(LogIndex(1)).unwrap();
    assert_eq!(store.head_revision(), Revision(1));
    assert!(store.apply(entries(2)[1].clone()).is_err() && chunk(&entries(2)).is_err());
    store.apply(bump).unwrap();
    store.set_visible(LogIndex(2));
    assert_eq!((store.visible_revision(), store.compact_revision()), (Revision(900), Revision(900)));
}

#[test]
fn a_placeholder_is_read_but_never_as_a_manifest() {
    let json = std::fs::read(PLACEHOLDER).unwrap();
    assert_eq!(Placeholder::from_json(&json).unwrap(), placeholder());
    assert!(ClusterManifest::from_json(&json).unwrap_err().to_string().contains("it marks a backup"));
}

#[test]
fn a_backups_details_are_stored_where_older_releases_ignore_them() {
    assert_eq!(placeholder().to_json().unwrap(), std::fs::read(PLACEHOLDER).unwrap());
    let json = std::fs::read(DETAILED).unwrap();
    let detailed = placeholder().with_details(DETAILS);
    assert_eq!((Placeholder::from_json(&json).unwrap(), detailed.to_json().unwrap()), (detailed, json.clone()));

    let json = std::fs::read(REPLICATED).unwrap();
    assert_eq!(Placeholder::from_json(&json).unwrap(), with_replication());

    #[derive(serde::Deserialize)]
    #[serde(deny_unknown_fields)]
    #[allow(dead_code, reason = "lists the fields that older releases accept")]
    struct Older {
        schema_version: u32,
        cluster_id: String,
        nonce: Nonce,
        holds: Contents,
        checksum: String,
    }
    assert_eq!(serde_json::from_slice::<Older>(&json).unwrap().holds, placeholder().holds);
}
