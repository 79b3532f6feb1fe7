use crate::apply::applier::Applier;
use crate::driver::Driver;
use crate::error::{NodeError, Unavailable};
use crate::handle::Components;
use crate::object_log::loader::Loader;
use crate::object_log::uploader::UploadEnd;
use crate::test_nodes::{HungDisk, alone, buckets, eventually, member, wait_for};
use crate::write::primary::Primary;
use crate::write::proposal::Written;
use crate::write::upload_buffer::UploadBuffer;
use netsy_api::etcdserverpb::{PutRequest, RangeRequest};
use netsy_api::ids::{LogIndex, Revision, Term};
use netsy_mvcc::WriteRequest;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinHandle;

/// Keeps the driver from executing its outputs until it is dropped.
pub(crate) struct PausedCommands(Arc<Driver>);

impl Drop for PausedCommands {
    fn drop(&mut self) {
        self.0.outputs.lock().draining = false;
        self.0.drain();
    }
}

impl Driver {
    pub(crate) async fn pause_commands(self: &Arc<Self>) -> PausedCommands {
        eventually("the commands to drain", || !std::mem::replace(&mut self.outputs.lock().draining, true)).await;
        PausedCommands(self.clone())
    }

    /// Ends `term` as if a Primary of the next one had written the next chunk.
    pub(crate) fn depose(&self, term: Term) {
        self.handle(netsy_protocol::event::Event::ChunkTaken { term, by: Some(term.next()) });
    }

    pub(crate) fn applier(&self) -> &Arc<Applier> {
        &self.workers.applier
    }

    pub(crate) fn loader(&self) -> &Arc<Loader> {
        &self.workers.loader
    }
}

fn put(key: &'static str) -> WriteRequest {
    WriteRequest::Put(PutRequest { key: key.into(), value: "v".into(), ..PutRequest::default() })
}

/// Starts a write and waits until the engine has committed it. The engine's commands are paused, so it is not applied.
async fn committed_but_not_applied(node: &Arc<Components>) -> (PausedCommands, JoinHandle<Result<Written, NodeError>>) {
    let before = node.state.applied_index();
    let guard = node.driver.pause_commands().await;
    let writer = node.clone();
    let written = tokio::spawn(async move { writer.proposer.submit(put("k")).await });
    eventually("the commit", || node.driver.committed() != before).await;
    (guard, written)
}

#[tokio::test]
async fn committed_entries_are_applied_at_step_down_despite_a_queued_apply_command() {
    let directory = tempfile::tempdir().expect("a directory");
    let node = alone(directory.path(), |config| config.copies_min = 1).await;
    let inner = node.components.clone();
    let before = node.components.state.applied_index();
    let (guard, written) = committed_but_not_applied(&inner).await;
    assert_eq!(inner.state.applied_index(), before, "it waits");
    let term = node.term();
    inner.driver.depose(term);
    inner.log_thread.with(|_| ()).await.expect("the log thread drained its queue");
    drop(guard);
    written.await.expect("no panic").expect("acknowledged");
    let key = RangeRequest { key: "k".into(), serializable: true, ..RangeRequest::default() };
    assert_eq!(node.range(&key).await.expect("a read").count, 1, "and there");
    // The next term continues from that state.
    node.serving().await.expect("serves again");
    node.write(put("l")).await.expect("a write");
    node.finish().await;
}

#[tokio::test]
async fn a_new_watch_floor_invalidates_earlier_watch_needs() {
    let directory = tempfile::tempdir().expect("a directory");
    let node = alone(directory.path(), |_| ()).await;
    let needs = node.components.driver.watch_needs();
    assert!(node.components.driver.is_current(&needs));
    node.components.driver.refuse_watches_below(Revision(1));
    assert!(!node.components.driver.is_current(&needs), "a watch may have begun below it in between");
    assert!(node.components.driver.is_current(&node.components.driver.watch_needs()));
    node.finish().await;
}

#[tokio::test]
async fn a_halt_reports_a_pending_write_as_unknown_not_rejected() {
    let directory = tempfile::tempdir().expect("a directory");
    let node = alone(directory.path(), |config| config.copies_min = 1).await;
    let inner = node.components.clone();
    let (guard, written) = committed_but_not_applied(&inner).await;
    inner.driver.halt("a test".into());
    // For a write, etcd returns "no leader" only if it was never proposed.
    assert_eq!(written.await.expect("no panic"), Err(Unavailable::LeaderChanged.into()));
    drop(guard);
    node.finish().await;
}

#[tokio::test]
async fn a_read_that_waits_for_a_read_index_fails_when_the_node_halts() {
    let directory = tempfile::tempdir().expect("a directory");
    // Leadership is confirmed by reading the manifest, which does not start while commands are paused.
    let node = alone(directory.path(), |_| ()).await;
    let guard = node.components.driver.pause_commands().await;
    let mut read = Box::pin(node.read_index());
    assert!(futures::poll!(&mut read).is_pending());
    // The halt does not come from the engine.
    node.components.driver.halt("a test".into());
    let read = tokio::time::timeout(Duration::from_secs(5), read).await.expect("it does not wait any more");
    assert_eq!(read, Err(Unavailable::Stopped.into()));
    let later = tokio::time::timeout(Duration::from_secs(5), node.read_index()).await.expect("nor does the next");
    assert_eq!(later, Err(Unavailable::Stopped.into()));
    drop(guard);
    node.finish().await;
}

/// R8: after a late quorum, writes commit through the bucket only until the voters have caught up.
#[tokio::test]
async fn writes_commit_by_quorum_again_once_it_has_caught_up() {
    let directory = tempfile::tempdir().expect("a directory");
    let a = member(directory.path(), "a", buckets(directory.path()).await, |_| ()).await;
    let b = member(directory.path(), "b", buckets(directory.path()).await, |_| ()).await;
    let put = || WriteRequest::Put(PutRequest { key: "k".into(), ..PutRequest::default() });
    let commits_by_upload =
        || a.components.driver.role().primary().is_some_and(|primary| primary.uploads.is_immediate());
    let by_quorum = || {
        wait_for("commits by quorum", async || {
            if commits_by_upload() {
                a.write(put()).await.expect("a write");
            }
            !commits_by_upload()
        })
    };
    by_quorum().await;
    let disk = HungDisk::of(&b).await;
    a.write(put()).await.expect("the object log has it");
    assert!(commits_by_upload());
    disk.resume().await;
    by_quorum().await;
    b.finish().await;
    a.finish().await;
}

#[tokio::test]
async fn an_upload_failure_after_its_term_does_not_halt_the_node() {
    let directory = tempfile::tempdir().expect("a directory");
    let node = alone(directory.path(), |_| ()).await;
    let of_term = |term| Primary::new(term, node.components.state.clone(), UploadBuffer::new(LogIndex(0), true, 1));
    let primary = of_term(Term(1));
    primary.end(Unavailable::LeaderChanged);
    node.components.driver.uploads_ended(&primary, UploadEnd::Failed("entries that are gone".into()));
    assert!(!node.components.host.is_ended());
    node.components.driver.uploads_ended(&of_term(Term(2)), UploadEnd::Failed("no permission".into()));
    assert!(node.components.host.is_ended());
    node.finish().await;
}
