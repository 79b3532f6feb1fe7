//! What changes when the node becomes Primary, is one, and is one no more, as the engine says.

use crate::archive;
use crate::background;
use crate::error::{NodeError, Unavailable};
use crate::failpoint;
use crate::gather::Gather;
use crate::local_queue::LocalItem;
use crate::metrics::WritePath;
use crate::node::{Ended, Inner};
use crate::primary::Primary;
use crate::reports;
use crate::uploader::{UploadEnd, Uploader};
use netsy_api::ids::{ChunkSeq, LogIndex, Revision, Term};
use netsy_mvcc::WriteRequest;
use netsy_protocol::event::Event;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Readers and watches see entries up to `index` (R8).
pub(crate) fn show(node: &Arc<Inner>, index: LogIndex) {
    match node.acting().filter(|primary| primary.leads()) {
        Some(primary) => primary.publisher.advance(index),
        None => node.follower.show_through(node, index),
    }
}

/// R4: the seal stands, and what the own log has beyond it goes up.
pub(crate) fn start_uploads(node: &Arc<Inner>, term: Term, after: ChunkSeq, last_index: LogIndex) {
    let Some(point) = node.driver.log_state.sealed(after) else {
        node.halt(format!("the seal of term {term} at chunk {after} is not the one that was written"));
        return;
    };
    if point.last_index != last_index {
        node.halt(format!("the seal of term {term} follows entry {}, expected {last_index}", point.last_index));
        return;
    }
    node.saw_tail(point);
    let primary = Primary::new(node, term, node.upload_at_once());
    primary.uploads.extend_to(*node.held_locally.borrow());
    node.set_acting(Some(primary.clone()));
    let uploader = Uploader {
        age: node.config.chunk_age,
        node: node.clone(),
        primary: primary.clone(),
        gather: Gather::default(),
    };
    let node = node.clone();
    node.clone().spawn("uploads", async move {
        let end = uploader.run().await;
        uploading_ended(&node, &primary, end);
    });
}

fn uploading_ended(node: &Arc<Inner>, primary: &Primary, end: UploadEnd) {
    match end {
        UploadEnd::Stopped => {}
        // What it was about to upload may not be in the local log any more.
        UploadEnd::Failed(why) if primary.is_retired() => {
            tracing::debug!(term = primary.term.0, %why, "an upload from a past term failed");
        }
        UploadEnd::Deposed { by, why } => {
            tracing::warn!(
                event = "log_taken_over",
                term = primary.term.0,
                %why,
                "another process is writing the object log"
            );
            node.engine(|engine, now| engine.chunk_taken(now, primary.term, by));
        }
        UploadEnd::Failed(why) => {
            tracing::error!(event = "log_not_writable", %why, "this node cannot write the object log");
            node.end(Unavailable::LeaderChanged, Ended::Failed(why));
        }
    }
}

/// Everything up to `index` is wanted in the object log now.
pub(crate) fn flush(node: &Arc<Inner>, index: LogIndex) {
    if let Some(primary) = node.acting() {
        primary.uploads.extend_to(index);
    }
}

/// Whether chunks leave as soon as there is something to upload.
pub(crate) fn upload_at_once(node: &Arc<Inner>, at_once: bool) {
    let text = if at_once { "the object log" } else { "the quorum" };
    tracing::info!(event = "write_path_set", path = WritePath::of(at_once).name(), "writes are committed by {text}");
    let before = node.set_upload_at_once(at_once);
    if let Some(primary) = node.acting() {
        primary.uploads.set_at_once(at_once);
        // What a term begins with is no switch.
        if !primary.begins_path() && before != at_once {
            node.metrics.path(WritePath::of(at_once)).switches.fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// R4 is done: once the state is at the log's end, requests are taken.
pub(crate) fn lead(node: &Arc<Inner>, term: Term) {
    let Some(primary) = node.acting().filter(|primary| primary.term == term) else {
        node.halt(format!("cannot lead term {term} without a seal"));
        return;
    };
    failpoint::hit("start.tail-uploaded");
    let node = node.clone();
    node.clone().spawn("taking over", async move {
        if node.follower.wait_shown(&node).await.is_err() || primary.is_retired() {
            return;
        }
        if node.driver.locals.push_item(LocalItem::Lead(primary)) {
            node.thread.kick();
        }
    });
}

/// The log thread leads from here on: requests are let in.
pub(crate) fn led(node: &Arc<Inner>, primary: &Arc<Primary>) {
    let term = primary.term;
    let elected_for = node.engine(|engine, now| {
        engine.handle(now, Event::Leading(term));
        engine.elected_for(now)
    });
    node.set_leading(primary);
    look(node);
    if node.leading().is_some_and(|leading| Arc::ptr_eq(&leading, primary)) {
        if let Some(millis) = elected_for {
            node.metrics.take_overs.took(Duration::from_millis(millis));
        }
        tracing::info!(
            event = "primary_begun",
            term = term.0,
            node = %node.config.node_id,
            database = %node.incarnation,
            "this node is Primary"
        );
        node.spawn("bucket checks", archive::check::run(node.clone(), primary.clone()));
        node.spawn("leases", background::leases(node.clone(), primary.clone()));
    }
}

/// This node is Primary no more: what waits ends with an unknown outcome. The log thread rolls the state back in its
/// turn.
pub(crate) fn step_down(node: &Arc<Inner>, term: Term) {
    let Some(primary) = node.acting() else { return };
    node.set_acting(None);
    primary.end(if node.is_stopping() { Unavailable::Stopped } else { Unavailable::LeaderChanged });
    node.unset_leading(&primary);
    node.driver.streams.close_followers();
    if primary.leads() {
        if node.is_stopping() {
            tracing::info!(event = "primary_ended", term = term.0, "this node is no longer Primary");
        } else {
            tracing::warn!(event = "primary_ended", term = term.0, "this node is no longer Primary");
        }
    }
    look(node);
}

/// No watch begins below `floor` any more.
pub(crate) fn refuse_watches_below(node: &Arc<Inner>, floor: Revision) {
    node.hub().refuse_below(floor);
    node.driver.watch_floors.fetch_add(1, Ordering::AcqRel);
    // After the floor is in force: whatever is needed below it was asked for before.
    let lowest = node.oldest_watched();
    let node = node.clone();
    // Not from here: commands come out of a call into the engine.
    node.clone().spawn("watch floor", async move {
        node.engine(|engine, now| engine.handle(now, Event::WatchFloorSet { floor, lowest }));
    });
}

/// All nodes agreed to a compaction.
pub(crate) fn compact(node: &Arc<Inner>, revision: Revision) {
    if revision <= node.compact_revision() {
        return;
    }
    let node = node.clone();
    node.clone().spawn("automatic compaction", async move {
        match node.submit(WriteRequest::Compact { revision }).await {
            Ok(_) => tracing::info!(event = "compaction_automatic", revision = revision.0, "automatic compaction"),
            // Somebody else compacted further meanwhile.
            Err(NodeError::Mvcc(_)) => {}
            Err(error) => tracing::warn!(
                event = "compaction_put_off",
                %error,
                "automatic compaction failed; retrying"
            ),
        }
    });
}

/// Takes over what the engine knows of roles, for those that ask or wait.
pub(crate) fn look(node: &Arc<Inner>) {
    let status = node.ask_engine(|engine, now| engine.status(now));
    node.saw_term(status.term);
    node.chronicle.look(&status);
    reports::note_quorum(node, &status);
    if let Some(manifest) = &status.manifest {
        node.saw_manifest(manifest);
    }
    let here = node.leading().is_some();
    let primary = if here {
        Some(node.config.node_id.clone())
    } else {
        let other = status.primary.filter(|_| status.primary_ready).map(|(_, process)| process.node_id);
        other.filter(|primary| *primary != node.config.node_id)
    };
    node.set_leader(primary, here);
    if node.driver.paused.load(Ordering::Acquire) {
        node.thread.kick();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_nodes::{HungDisk, alone, buckets, member};
    use netsy_api::etcdserverpb::PutRequest;
    use netsy_mvcc::WriteRequest;
    use std::time::{Duration, Instant};

    /// R8.
    #[tokio::test]
    async fn writes_wait_for_the_quorum_again_once_it_is_in_time() {
        let folder = tempfile::tempdir().expect("folder");
        let a = member(folder.path(), "a", buckets(folder.path()).await, |_| ()).await;
        let b = member(folder.path(), "b", buckets(folder.path()).await, |_| ()).await;
        let put = || WriteRequest::Put(PutRequest { key: "k".into(), ..PutRequest::default() });
        let by_quorum = || async {
            let began = Instant::now();
            while a.0.upload_at_once() {
                assert!(began.elapsed() < Duration::from_secs(60), "the object log still commits");
                a.write(put()).await.expect("a write");
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        by_quorum().await;
        let disk = HungDisk::of(&b).await;
        a.write(put()).await.expect("the object log has it");
        assert!(a.0.upload_at_once());
        disk.mend().await;
        by_quorum().await;
        b.finish().await;
        a.finish().await;
    }

    #[tokio::test]
    async fn an_upload_that_fails_after_its_term_ends_nothing() {
        let folder = tempfile::tempdir().expect("folder");
        let node = alone(folder.path(), |_| ()).await;
        let primary = Primary::new(&node.0, Term(1), true);
        primary.end(Unavailable::LeaderChanged);
        uploading_ended(&node.0, &primary, UploadEnd::Failed("entries that are gone".into()));
        assert!(!node.0.is_ended());
        uploading_ended(&node.0, &Primary::new(&node.0, Term(2), true), UploadEnd::Failed("no permission".into()));
        assert!(node.0.is_ended());
        node.finish().await;
    }
}
