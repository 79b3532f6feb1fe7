//! Chunks with system records in each format, which later versions must read.
//!
//! `cargo test -p netsy-bucket --test bucket -- --ignored record_fixture::` writes the fixtures that are missing.

use bytes::Bytes;
use netsy_api::authpb::{Permission, permission};
use netsy_api::ids::{ChunkSeq, LeaseId, LogIndex, NodeId, Position, Revision, Session, Term, UnixMillis};
use netsy_api::log::{Entry, Mutation, Record};
use netsy_api::record::AuthSettings;
use netsy_api::writer::Writer;
use netsy_bucket::control::manifest::{JsonObject, Registration};
use netsy_bucket::control::member::Membership;
use netsy_bucket::format::{ChunkMeta, decode_chunk, encode_chunk};
use netsy_bucket::inspect::{InspectFormat, inspect};
use netsy_mvcc::auth::{AuthChange, AuthError, Caller};
use netsy_mvcc::{Store, StoreConfig};
use prost::Message;
use std::sync::Arc;

const INLINE_PATH: &str = "tests/fixtures/chunk-v2-records.netsy";
const GRANTS_PATH: &str = "tests/fixtures/chunk-v2-grant-records.netsy";
const NO_OP_PATH: &str = "tests/fixtures/chunk-v2-no-op.netsy";
const WRITERS_PATH: &str = "tests/fixtures/chunk-v2-writers.netsy";
const MEMBERS_PATH: &str = "tests/fixtures/chunk-v2-members.netsy";
const PLAN_PATH: &str = "tests/fixtures/chunk-v2-plan.netsy";
const PASSWORD_HASH: &str = "fixture-password-hash";
const TOKEN_KEY: &str = "fixture-token-key";
const TIME: UnixMillis = UnixMillis(1_700_000_000_000);

fn fixture(path: &str) -> Bytes {
    std::fs::read(path).expect("the fixture").into()
}

fn encode(node: &str) -> Bytes {
    let permission =
        Permission { perm_type: permission::Type::Readwrite as i32, key: "a".into(), range_end: "b".into() };
    let changes = [
        AuthChange::AddUser { name: "root".into(), password_hash: Some(PASSWORD_HASH.into()) },
        AuthChange::GrantRole { user: "root".into(), role: "root".into() },
        AuthChange::AddUser { name: "app".into(), password_hash: None },
        AuthChange::AddRole { name: "writer".into() },
        AuthChange::GrantPermission { role: "writer".into(), permission },
        AuthChange::GrantRole { user: "app".into(), role: "writer".into() },
        AuthChange::AddRole { name: "deleted".into() },
        AuthChange::DeleteRole { name: "deleted".into() },
        AuthChange::Enable,
    ];
    let mut store = Store::new(StoreConfig::default());
    let entries = changes.map(|change| {
        let done = store.evaluate_auth(Term(1), TIME, &Caller::Node, &change).expect("a valid change");
        done.entry.expect("an entry")
    });
    encode_entries(node, &entries)
}

fn encode_entries(node: &str, entries: &[Arc<Entry>]) -> Bytes {
    let meta = ChunkMeta {
        cluster_id: "fixture".into(),
        node_id: NodeId::new(node).expect("a node ID"),
        session: Session(1),
        seq: ChunkSeq(1),
        term: Term(1),
        first_index: LogIndex(1),
        last_index: LogIndex(entries.len() as u64),
        first_position: Position(1),
        last_position: Position(entries.iter().map(|entry| entry.mutations.len() as u64).sum()),
        created_at: TIME,
    };
    encode_chunk(&meta, entries).expect("encode").bytes
}

fn no_op() -> Arc<Entry> {
    let mutations = vec![Record::NO_OP.into()];
    Arc::new(Entry { index: LogIndex(1), term: Term(1), time: TIME, revision: Revision(1), mutations })
}

/// A put by each kind of writer.
fn writers() -> Vec<Arc<Entry>> {
    let writers = [
        Writer::User("alice".into()),
        Writer::Certificate("kube-apiserver".into()),
        Writer::Address("10.0.0.7".parse().expect("an address")),
        Writer::Address("2001:db8::1".parse().expect("an address")),
        Writer::Expiry(LeaseId(7)),
        Writer::Embedded,
        Writer::Unknown,
    ];
    let entry = |(version, writer): (i64, Writer)| {
        let record = Mutation::from(Record { name: Writer::RECORD, value: &writer.encode() });
        let put = Mutation::Put {
            key: "k".into(),
            value: "v".into(),
            create_revision: Revision(2),
            version,
            lease: LeaseId(0),
        };
        let index = LogIndex(version as u64);
        let revision = Revision(version + 1);
        Arc::new(Entry { index, term: Term(1), time: TIME, revision, mutations: vec![record, put] })
    };
    (1_i64..).zip(writers).map(entry).collect()
}

/// Lists two members, and forgets one.
fn members() -> Vec<Arc<Entry>> {
    let stored = std::fs::read("tests/fixtures/registration-level3-v3.json").expect("the fixture");
    let mut member = Registration::from_json(&stored).expect("a registration");
    member.set_membership(&Membership { name: "one".into(), learner: true, ..Membership::default() });
    let value = serde_json::to_vec(&member).expect("JSON");
    let name = format!("{}{}", Record::MEMBER_PREFIX, member.node_id);
    let records = [(name.as_str(), &value[..]), ("member/forgotten", &value[..]), ("member/forgotten", &[])];
    let entry = |(index, (name, value)): (u64, (&str, &[u8]))| {
        let mutations = vec![Record { name: name.as_bytes(), value }.into()];
        Arc::new(Entry { index: LogIndex(index), term: Term(1), time: TIME, revision: Revision(1), mutations })
    };
    (1..).zip(records).map(entry).collect()
}

/// A put, a plan of three changes, and a delete.
fn plan() -> Vec<Arc<Entry>> {
    let put = |key: &'static str, created| Mutation::Put {
        key: key.into(),
        value: "v".into(),
        create_revision: Revision(created),
        version: 1,
        lease: LeaseId(0),
    };
    let delete = |key: &'static str| Mutation::Delete { key: key.into() };
    let writer = Record { name: Writer::RECORD, value: &Writer::Embedded.encode() }.into();
    let plan = vec![Record::PLAN.into(), writer, put("b", 3), delete("a"), put("c", 5)];
    let entry = |(index, revision, mutations)| {
        Arc::new(Entry { index: LogIndex(index), term: Term(1), time: TIME, revision: Revision(revision), mutations })
    };
    [(1, 2, vec![put("a", 2)]), (2, 5, plan), (3, 6, vec![delete("b")])].map(entry).into()
}

#[test]
#[ignore = "writes the fixture"]
fn write_fixture() {
    if !std::fs::exists(GRANTS_PATH).expect("the directory") {
        std::fs::write(GRANTS_PATH, encode("n1")).expect("write");
    }
    if !std::fs::exists(NO_OP_PATH).expect("the directory") {
        std::fs::write(NO_OP_PATH, encode_entries("n1", &[no_op()])).expect("write");
    }
    if !std::fs::exists(WRITERS_PATH).expect("the directory") {
        std::fs::write(WRITERS_PATH, encode_entries("n1", &writers())).expect("write");
    }
    if !std::fs::exists(MEMBERS_PATH).expect("the directory") {
        std::fs::write(MEMBERS_PATH, encode_entries("n1", &members())).expect("write");
    }
    if !std::fs::exists(PLAN_PATH).expect("the directory") {
        std::fs::write(PLAN_PATH, encode_entries("n1", &plan())).expect("write");
    }
}

#[test]
fn the_plan_of_the_level_5_fixture_spans_three_revisions() {
    let chunk = decode_chunk(&std::fs::read(PLAN_PATH).expect("the fixture").into()).expect("decode");
    assert_eq!(chunk.entries, plan(), "the encoding of plans has changed");
    let rows: Vec<_> = chunk.entries[1].rows(Position(2)).map(|row| (row.revision.0, row.sub)).collect();
    assert_eq!(rows, [(3, 0), (3, 0), (3, 0), (4, 0), (5, 0)]);
    assert_eq!(
        [1, 2, 3, 4].map(|before| chunk.entries[1].follows_revision(Revision(before))),
        [false, true, false, false]
    );
    let mut store = Store::new(StoreConfig::default());
    for entry in chunk.entries {
        store.apply(entry).expect("apply");
    }
    assert_eq!((store.head_revision(), store.live_key_count()), (Revision(6), 1));
}

#[test]
fn the_level_5_fixture_lists_one_member_and_no_key() {
    let chunk = decode_chunk(&std::fs::read(MEMBERS_PATH).expect("the fixture").into()).expect("decode");
    assert_eq!(chunk.entries, members(), "the encoding of members has changed");
    let mut store = Store::new(StoreConfig::default());
    for entry in chunk.entries {
        store.apply(entry).expect("apply");
    }
    let decode =
        |(_, value): &(Position, Bytes)| serde_json::from_slice::<Registration>(value).expect("JSON").membership();
    let listed: Vec<_> = store.head_members().values().filter_map(decode).map(|m| (m.name, m.learner)).collect();
    assert_eq!(listed, [("one".to_owned(), true)]);
    assert_eq!((store.head_revision(), store.key_count()), (Revision(1), 0));
}

#[test]
fn the_writers_of_the_level_4_fixture_are_no_keys() {
    let chunk = decode_chunk(&std::fs::read(WRITERS_PATH).expect("the fixture").into()).expect("decode");
    assert_eq!(chunk.entries, writers(), "the encoding of writers has changed");
    let mut store = Store::new(StoreConfig::default());
    for entry in chunk.entries {
        assert_eq!(store.apply(entry).expect("apply").events.len(), 1);
    }
    assert_eq!((store.head_revision(), store.key_count()), (Revision(8), 1));
}

#[test]
fn the_no_op_fixture_changes_no_state() {
    let chunk = decode_chunk(&std::fs::read(NO_OP_PATH).expect("the fixture").into()).expect("decode");
    assert_eq!(chunk.entries, [no_op()]);
    let mut store = Store::new(StoreConfig::default());
    store.apply(chunk.entries[0].clone()).expect("apply");
    store.set_visible(store.last_index());
    assert_eq!((store.last_index(), store.head_revision(), store.key_count()), (LogIndex(1), Revision(1), 0));
}

#[test]
fn the_fixtures_decode_to_their_users_and_roles() {
    [INLINE_PATH, GRANTS_PATH].into_iter().for_each(check_fixture);
}

#[test]
fn the_encoding_of_users_and_roles_is_unchanged() {
    let [mut stored, current] =
        [fixture(GRANTS_PATH), encode("n1")].map(|bytes| decode_chunk(&bytes).expect("decode").entries);

    // The fixture's last record has a token key, which this release does not write.
    let enable = Arc::make_mut(stored.last_mut().expect("an entry"));
    let Some(Mutation::Put { value, .. }) = enable.mutations.last_mut() else { panic!("no record") };
    let settings = AuthSettings::decode(value.clone()).expect("the settings");
    *value = AuthSettings { token_key: Bytes::new(), ..settings }.encode_to_vec().into();
    assert_eq!(stored, current);
}

fn check_fixture(path: &str) {
    let chunk = decode_chunk(&fixture(path)).expect("decode");
    let mut store = Store::new(StoreConfig::default());
    for entry in chunk.entries {
        store.apply(entry).expect("apply");
    }
    store.set_visible(store.last_index());
    let auth = store.auth();
    let app = Caller::Certified("app".into());
    assert_eq!((auth.is_enabled(), auth.revision()), (true, 9));
    assert_eq!(auth.user("root").expect("root").password_hash, PASSWORD_HASH);
    assert!(auth.user("app").expect("app").no_password);
    assert_eq!(auth.role_names().collect::<Vec<_>>(), ["writer"]);
    assert_eq!([b"a", b"b"].map(|key| auth.require_write(&app, key)), [Ok(()), Err(AuthError::PermissionDenied)]);
    assert_eq!((store.head_revision().0, store.key_count()), (1, 0));
}

#[test]
fn inspect_prints_record_names_but_no_values() {
    for format in [InspectFormat::Text, InspectFormat::JsonLines] {
        let mut output = Vec::new();
        let inspection = inspect("chunk.netsy", &fixture(GRANTS_PATH), format, &mut output).expect("inspect");
        let text = String::from_utf8(output).expect("UTF-8");
        assert!(inspection.faults.is_empty() && text.contains("system_record") && text.contains("user/root"), "{text}");
        for secret in [PASSWORD_HASH, TOKEN_KEY] {
            let hex: String = secret.bytes().map(|byte| format!("{byte:02x}")).collect();
            assert!(!text.contains(secret) && !text.contains(&hex), "{text}");
        }
    }
}

#[test]
fn inspect_does_not_take_a_chunk_that_starts_with_a_brace_for_json() {
    let chunk = (1..=128).map(|length| encode(&"n".repeat(length))).find(|chunk| chunk[0] == b'{').expect("a chunk");
    let inspection = inspect("chunk.netsy", &chunk, InspectFormat::Text, &mut Vec::new()).expect("inspect");
    assert!(inspection.faults.is_empty(), "{:?}", inspection.faults);
}
