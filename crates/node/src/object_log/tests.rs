use super::restore_sink::{BUILT_FROM_BYTES, EngineSink};
use crate::object_log::chunk::ChunkWriter;
use crate::object_log::gap::{Remains, crossable_seal};
use crate::object_log::loader::LoadEvents;
use crate::test_nodes::{alone, buckets, member};
use netsy_api::etcdserverpb::PutRequest;
use netsy_api::ids::{ChunkSeq, LogIndex, Position, Revision, Term, UnixMillis};
use netsy_api::peer::{SnapshotPage, SnapshotPageRequest};
use netsy_bucket::control::manifest::{SnapshotManifest, SnapshotPart};
use netsy_bucket::format::LogPoint;
use netsy_bucket::log::{Created, NewChunk};
use netsy_bucket::snapshot::restore::RestoreSink;
use netsy_mvcc::WriteRequest;
use netsy_peer::ForwardReply;
use netsy_protocol::event::{BucketResult, CallId};
use prost::Message;
use std::sync::atomic::Ordering;

#[tokio::test]
async fn the_object_log_is_read_no_further_once_the_node_ended() {
    let directory = tempfile::tempdir().expect("a directory");
    let node = alone(directory.path(), |_| ()).await;
    node.finish().await;
    let mut waiting = node.components.health.log.call();
    let mut sink = EngineSink::new(node.components.driver.loader(), &*node.components.driver, CallId(0), &mut waiting);
    let taken = sink.entries(&[], &[], &LogPoint::START).await;
    assert!(taken.is_err(), "{taken:?}");
    let loaded = node.components.driver.loader().load_log(&*node.components.driver, CallId(0)).await;
    assert!(matches!(loaded, BucketResult::Unknown), "{loaded:?}: that is not a fault to report");
}

#[tokio::test]
async fn an_interrupted_load_resumes_where_it_stopped() {
    let directory = tempfile::tempdir().expect("a directory");
    let node = alone(directory.path(), |_| ()).await;
    let end = LogPoint { seq: node.components.local.uploaded().seq.next(), ..node.components.local.uploaded() };
    let mut waiting = node.components.health.log.call();
    let mut sink = EngineSink::new(node.components.driver.loader(), &*node.components.driver, CallId(0), &mut waiting);
    RestoreSink::entries(&mut sink, &[], &[], &end).await.expect("taken");
    assert_eq!(
        node.components.driver.loader().newest_known_point().await.expect("a point"),
        Some(end),
        "this try was broken off"
    );
    node.finish().await;
}

#[tokio::test]
async fn only_the_primary_counts_as_elected_for_a_load() {
    let directory = tempfile::tempdir().expect("a directory");
    let a = member(directory.path(), "a", buckets(directory.path()).await, |_| ()).await;
    let b = member(directory.path(), "b", buckets(directory.path()).await, |_| ()).await;
    assert!(LoadEvents::is_elected(&*a.components.driver));
    assert!(!LoadEvents::is_elected(&*b.components.driver), "it follows");
    b.finish().await;
    a.finish().await;
}

#[tokio::test]
async fn a_chunk_of_another_election_of_the_same_term_is_ahead_of_the_primary() {
    let directories = [(); 2].map(|()| tempfile::tempdir().expect("a directory"));
    let mut nodes = vec![];
    for directory in &directories {
        let node = alone(directory.path(), |config| config.copies_min = 2).await;
        node.write(WriteRequest::Put(PutRequest { key: "k".into(), ..PutRequest::default() })).await.expect("a write");
        node.components.local.wait_durable(node.components.state.applied_index()).await.expect("stored");
        nodes.push(node);
        tokio::time::sleep(std::time::Duration::from_millis(2)).await;
    }
    let ends = [0, 1].map(|at| (nodes[at].term(), nodes[at].components.state.applied_index()));
    assert_eq!(ends[0], ends[1], "only the times differ");
    let own = &nodes[0].components;
    let successor = (nodes[0].term().next(), own.registry.me.session);
    let term_at = |index| own.driver.term_at(index);
    for (node, is_ahead) in nodes.iter().zip([false, true]) {
        let remains =
            Remains::read(&node.components.object_log, &own.local.readers, successor, &term_at).await.expect("read");
        assert_eq!(remains.ahead.is_some(), is_ahead);
    }
    for node in nodes {
        node.finish().await;
    }
}

/// R4: the chunk may be another seal that fell into a hole left by garbage collection.
#[tokio::test]
async fn a_chunk_at_the_seals_number_does_not_advance_the_uploaded_point() {
    let directory = tempfile::tempdir().expect("a directory");
    let node = alone(directory.path(), |_| ()).await;
    let tail = node.components.local.uploaded();
    let term = node.term().next();
    let other =
        NewChunk::encode(ChunkWriter::new(&node.components.registry, term).meta_after(&tail), &[]).expect("a seal");
    assert!(matches!(node.components.object_log.create(&other).await, Ok(Created::Landed)));
    *node.components.driver.loader().progress.loaded.lock() = Some(tail);
    let sealed = node
        .components
        .driver
        .loader()
        .create_seal(&*node.components.driver, CallId(0), tail.seq.next(), term.next())
        .await;
    assert!(matches!(sealed, BucketResult::SealTaken(_)), "{sealed:?}");
    assert_eq!(node.components.local.uploaded(), tail, "only the LIST after the seal decides");
    node.finish().await;
}

/// R29: the seal after a gap may arrive after a successor has continued the log.
#[tokio::test]
async fn a_gap_is_crossed_only_with_the_entry_before_its_seal_and_without_a_successor() {
    let directory = tempfile::tempdir().expect("a directory");
    let node = alone(directory.path(), |_| ()).await;
    node.write(WriteRequest::Put(PutRequest { key: "k".into(), ..PutRequest::default() })).await.expect("a put");
    node.components.driver.wait_uploaded(node.components.state.applied_index()).await.expect("uploaded");
    let tail = node.components.local.uploaded();
    let term = node.term();
    let log = &node.components.object_log;
    let seal = async |term, skipped| {
        let tail = LogPoint { seq: ChunkSeq(tail.seq.0 + skipped), ..tail };
        let seal =
            NewChunk::encode(ChunkWriter::new(&node.components.registry, term).meta_after(&tail), &[]).expect("a seal");
        assert!(matches!(log.create(&seal).await, Ok(Created::Landed)));
        seal.meta
    };
    let crossed = async |own: Option<Term>| crossable_seal(log, &|_| own).await.expect("read");

    let after_gap = seal(term, 64).await;
    assert_eq!(crossed(Some(term)).await, Some(after_gap));
    assert_eq!(crossed(Some(term.next())).await, None);
    assert_eq!(crossed(None).await, None);

    seal(term.next(), 9).await;
    assert_eq!(crossed(Some(term)).await, None);
    node.finish().await;
}

#[tokio::test]
async fn a_long_log_without_a_snapshot_is_built_beside_the_database() {
    let directory = tempfile::tempdir().expect("a directory");
    let node = alone(directory.path(), |_| ()).await;
    {
        let mut waiting = node.components.health.log.call();
        let mut sink =
            EngineSink::new(node.components.driver.loader(), &*node.components.driver, CallId(0), &mut waiting);
        sink.begin(None, BUILT_FROM_BYTES - 1).await.expect("it begins");
        assert!(sink.building.is_none(), "not for a little");
        sink.begin(None, BUILT_FROM_BYTES).await.expect("it begins");
        assert!(sink.building.is_some());
        node.components.driver.loader().progress.disk_full.store(true, Ordering::Relaxed);
        sink.begin(None, BUILT_FROM_BYTES).await.expect("it begins");
        assert!(sink.building.is_none(), "it did not fit: each try would read all of it again");
    }
    let mut noise = 1_u64;
    // Incompressible data.
    let value: Vec<u8> = std::iter::repeat_with(|| {
        noise = noise.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
        (noise >> 56) as u8
    })
    .take(BUILT_FROM_BYTES as usize)
    .collect();
    let put = |key| WriteRequest::Put(PutRequest { key, value: value.clone().into(), ..PutRequest::default() });
    for key in ["a", "b"] {
        node.write(put(key.into())).await.expect("a write");
    }
    let end = node.components.state.store.read().last_index();
    node.finish().await;
    let again = tempfile::tempdir().expect("a directory");
    std::fs::rename(directory.path().join("store"), again.path().join("store")).expect("the bucket alone");
    let node = alone(again.path(), |_| ()).await;
    let partial = node.components.log_thread.with(|db| db.progress().partial_through).await.expect("the log thread");
    assert_eq!(partial, LogIndex(0), "all of its entries are whole");
    assert!(node.components.state.store.read().last_index() >= end);
    assert_eq!(node.components.state.store.read().key_count(), 2);
    assert!(node.write(put("a".into())).await.is_ok());
    node.finish().await;
}

#[tokio::test]
async fn a_snapshot_that_did_not_fit_is_not_read_again_without_free_space() {
    let directory = tempfile::tempdir().expect("a directory");
    let node = alone(directory.path(), |_| ()).await;
    let part = SnapshotPart {
        key: String::new(),
        sha256: String::new(),
        bytes: 1,
        first_position: Position(1),
        last_position: Position(1),
        rows: 1,
        rows_crc: 0,
        rows_bytes: u64::MAX,
    };
    let manifest = SnapshotManifest {
        schema_version: 1,
        cluster_id: "c".into(),
        seq: ChunkSeq(1 << 40),
        term: Term(1 << 40),
        last_index: LogIndex(1 << 40),
        runs: vec![],
        next_position: Position(2),
        revision: Revision(2),
        compact_revision: Revision(0),
        state_digest: 0,
        rows: 1,
        base: None,
        node_id: node.components.config.node_id.clone(),
        session: node.components.registry.me.session,
        created_at: UnixMillis(0),
        version: String::new(),
        parts: vec![part],
    };
    let mut waiting = node.components.health.log.call();
    let mut sink = EngineSink::new(node.components.driver.loader(), &*node.components.driver, CallId(0), &mut waiting);
    sink.begin(Some(&manifest), 0).await.expect("it is tried");
    node.components.driver.loader().progress.disk_full.store(true, Ordering::Relaxed);
    let again = sink.begin(Some(&manifest), 0).await;
    assert!(again.as_ref().is_err_and(|e| e.to_string().contains("free space there")), "{again:?}");
    node.finish().await;
}

#[tokio::test]
async fn a_snapshot_for_a_peer_states_the_space_that_it_needs() {
    let directory = tempfile::tempdir().expect("a directory");
    let node = alone(directory.path(), |_| ()).await;
    let put = PutRequest { key: "a".into(), value: vec![1; 1 << 20].into(), ..PutRequest::default() };
    node.write(WriteRequest::Put(put)).await.expect("a write");
    node.components.local.watch_uploaded().wait_for(|point| point.revision >= Revision(2)).await.expect("an upload");
    // The next commit records the upload in the database.
    node.write(WriteRequest::Put(PutRequest { key: "b".into(), ..PutRequest::default() })).await.expect("a write");
    let request = SnapshotPageRequest::default().encode_to_vec().into();
    let ForwardReply::Answer(page) =
        node.components.driver.loader().serve_snapshot(&node.components.config.node_id, request).await
    else {
        panic!("the request was refused");
    };
    assert_eq!(SnapshotPage::decode(page).expect("a page").database_bytes >> 20, 1);
    node.finish().await;
}
