use super::*;
use crate::Node;
use crate::error::Unavailable;
use crate::test_nodes::{HungDisk, PATIENCE, alone, buckets, eventually, member};
use crate::write::queue::Payload;
use netsy_api::etcdserverpb::{PutRequest, RangeRequest};
use netsy_api::ids::{Revision, UnixMillis};
use netsy_mvcc::WriteRequest;
use netsy_protocol::command::LocalOp;
use std::path::Path;

/// The first node is the Primary.
async fn three_voters(directory: &Path) -> Vec<Node> {
    let mut nodes = vec![];
    for name in ["a", "b", "c"] {
        nodes.push(member(directory, name, buckets(directory).await, |_| ()).await);
    }
    eventually("three voters", || nodes[0].components.driver.status().manifest.is_some_and(|m| m.voters.len() == 3))
        .await;
    nodes
}

#[tokio::test]
async fn nothing_is_stored_after_a_failed_operation() {
    let directory = tempfile::tempdir().expect("a directory");
    let node = alone(directory.path(), |_| ()).await;
    // Queue an entry that leaves a gap in the log, then a promise.
    let index = LogIndex(1 << 40);
    let seq = LocalSeq(1 << 40);
    let entry = Entry { index, term: Term(1), time: UnixMillis(0), revision: Revision(1 << 40), mutations: vec![] };
    let mut payload = Payload { entries: vec![Arc::new(entry)], ..Payload::default() };
    let queue = &node.components.log_thread.queue;
    queue.push(seq, payload.complete(LocalOp::Store { from: index, through: index }));
    queue.push(LocalSeq(seq.0 + 1), Op::Promise(Term(1 << 40)));
    let promised = node.components.log_thread.with(|db| db.promised_term()).await;
    assert!(promised.is_err(), "{promised:?}");
    assert!(node.components.host.is_ended());
    node.finish().await;
}

#[tokio::test]
async fn writes_commit_and_are_applied_everywhere_while_any_one_disk_hangs() {
    let directory = tempfile::tempdir().expect("a directory");
    let nodes = three_voters(directory.path()).await;
    for (number, slow) in nodes.iter().enumerate().rev() {
        let disk = HungDisk::of(slow).await;
        let put = PutRequest { key: "k".into(), value: number.to_string().into(), ..PutRequest::default() };
        let revision = nodes[0].write(WriteRequest::Put(put)).await.expect("a write").revision;
        slow.wait_revision(revision).await.expect("applied");
        assert!(slow.components.local.durable_index() < slow.components.state.applied_index());
        disk.resume().await;
        slow.components.local.wait_durable(slow.components.state.applied_index()).await.expect("stored afterwards");
    }
    for node in nodes.into_iter().rev() {
        node.finish().await;
    }
}

#[tokio::test]
async fn a_primary_whose_disk_hangs_keeps_applying_after_it_has_stepped_down() {
    let directory = tempfile::tempdir().expect("a directory");
    let nodes = three_voters(directory.path()).await;
    let put = || WriteRequest::Put(PutRequest { key: "k".into(), value: "v".into(), ..PutRequest::default() });
    let disk = HungDisk::of(&nodes[0]).await;
    nodes[0].write(put()).await.expect("a write");

    let successor = || nodes[1..].iter().find(|node| node.components.driver.role().primary().is_some());
    eventually("another Primary", || successor().is_some()).await;
    let revision = successor().expect("a Primary").write(put()).await.expect("a write").revision;
    let key = RangeRequest { key: "k".into(), ..RangeRequest::default() };
    assert_eq!(nodes[0].range(&key).await.expect("a linearizable read").header_revision, revision);

    disk.resume().await;
    nodes[0].components.local.wait_durable(nodes[0].components.state.applied_index()).await.expect("stored afterwards");
    for node in nodes {
        node.finish().await;
    }
}

/// The engine did not request the maintenance task, and does not see the writes queued behind it.
#[tokio::test]
async fn a_primary_whose_disk_hangs_in_maintenance_is_replaced() {
    let directory = tempfile::tempdir().expect("a directory");
    let a = member(directory.path(), "a", buckets(directory.path()).await, |_| ()).await;
    let b = member(directory.path(), "b", buckets(directory.path()).await, |_| ()).await;
    let voters = || a.components.driver.status().manifest.map_or(0, |known| known.voters.len());
    eventually("a second voter", || voters() >= 2).await;
    let disk = HungDisk::of(&a).await;
    eventually("another Primary", || b.components.driver.role().primary().is_some()).await;
    disk.resume().await;
    for node in [a, b] {
        node.finish().await;
    }
}

#[tokio::test]
async fn a_write_waits_for_another_process_that_locks_the_database() {
    let directory = tempfile::tempdir().expect("a directory");
    let node = alone(directory.path(), |_| ()).await;
    let other = rusqlite::Connection::open(node.components.config.data_dir.join("db.sqlite3")).expect("open");
    other.execute_batch("BEGIN IMMEDIATE").expect("begin");
    let ends = async {
        // SQLite's busy timeout is 5 s.
        tokio::time::sleep(Duration::from_secs(7)).await;
        other.execute_batch("COMMIT").expect("end");
    };
    let put = PutRequest { key: "k".into(), value: "v".into(), ..PutRequest::default() };
    let (written, ()) = tokio::join!(node.write(WriteRequest::Put(put)), ends);
    written.expect("a write");
    node.components.log_thread.with(|_| ()).await.expect("the log thread goes on");
    assert!(!node.components.host.is_ended());
    node.finish().await;
}

#[tokio::test]
async fn a_write_queued_behind_a_hung_disk_is_abandoned_when_the_term_ends() {
    let directory = tempfile::tempdir().expect("a directory");
    let node = alone(directory.path(), |_| ()).await;
    let disk = HungDisk::of(&node).await;
    let put = PutRequest { key: "k".into(), value: "v".into(), ..PutRequest::default() };
    let mut written = Box::pin(node.write(WriteRequest::Put(put)));
    assert!(futures::poll!(&mut written).is_pending());
    let term = node.term();
    node.components.driver.depose(term);
    let result = tokio::time::timeout(PATIENCE, written).await;
    assert_eq!(result, Ok(Err(Unavailable::NotPrimary.into())), "it is forwarded to the next Primary");
    disk.resume().await;
    node.serving().await.expect("serves again");
    let key = RangeRequest { key: "k".into(), ..RangeRequest::default() };
    assert_eq!(node.range(&key).await.expect("a read").count, 0, "it is not done later either");
    node.finish().await;
}
