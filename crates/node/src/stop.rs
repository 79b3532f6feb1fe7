//! A graceful stop (section 4).

use crate::archive::last_stop;
use crate::background;
use crate::error::Unavailable;
use crate::failpoint;
use crate::metrics::SET_ASIDE;
use crate::node::{Ended, Inner, Node};
use crate::start::{self, StartError};
use netsy_localdb as localdb;
use netsy_protocol::event::Event;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Time for a stop beside `drain_timeout`, which is the engine's to keep.
const STOP_GRACE: Duration = Duration::from_secs(5);

impl Node {
    /// Begins a graceful stop: a Primary hands over, a replica leaves the voters; the last node brings everything to
    /// object storage. Requests go on meanwhile, and after it, as this node still follows. Returns once the cluster
    /// does not need it any more; the error says what was left undone.
    pub async fn drain(&self) -> Result<(), String> {
        let (node, alone) = (&self.0, !self.has_company());
        let deadline = tokio::time::Instant::now() + node.config.drain_timeout;
        node.drain().await?;
        if !alone || node.leads() {
            return Ok(());
        }
        // The last node is not Primary, so the engine requested no check. It can detect damage but not repair it.
        let verified = tokio::time::timeout_at(deadline, last_stop::verify(node)).await;
        verified.map_err(|_| "the bucket could not be verified within drain_timeout: keep the data directory")?
    }

    /// After [`drain`](Self::drain), once no request is under way here any more: says goodbye. The error says what was
    /// left undone.
    pub async fn depart(&self) -> Result<(), String> {
        self.0.depart().await
    }

    /// Ends at once, whatever was left undone.
    pub async fn finish(&self) {
        self.0.finish().await;
    }

    /// The same where the process ends next, which a disk that hangs does not hold up: what is stored is whole whenever
    /// that happens.
    pub async fn finish_in_time(&self) {
        if tokio::time::timeout(STOP_GRACE, self.0.finish()).await.is_err() {
            tracing::warn!(
                event = "database_not_closed",
                "could not close the local database because its disk has stalled; exiting anyway"
            );
        }
    }

    /// After [`finish`](Self::finish): sets the local database aside, so that the node can start with a new one.
    pub async fn set_aside(&self) -> Result<(), StartError> {
        let readers = self.0.readers.clone();
        start::blocking(move || readers.close()).await?;
        start::set_aside(&self.0.config, self.0.incarnation).await?;
        SET_ASIDE.given_up.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    /// Whether nobody will take requests of this node's clients any more, unless it knows a Primary: it was the last one, and
    /// stops, or the last one stopped before, or it has ended, and hears of no other.
    pub fn is_over(&self) -> bool {
        let node = &self.0;
        let left = *node.driver.left.borrow();
        let empty = || node.manifest_seen().is_some_and(|manifest| manifest.voters.is_empty());
        left && (node.leading().is_some() || empty()) || node.driver.stopped.borrow().is_some() || node.is_ended()
    }

    /// Whether other nodes are connected.
    pub fn has_company(&self) -> bool {
        self.0.peers().is_some_and(|peers| !peers.connected().is_empty())
    }
}

impl Inner {
    async fn drain(self: &Arc<Self>) -> Result<(), String> {
        if self.is_ended() {
            // What was acknowledged may be on this node's disk alone.
            return self.failure().map_or(Ok(()), Err);
        }
        self.engine(|engine, now| engine.stop_with_bucket_check(now));
        let (mut left, mut stopped) = (self.driver.left.subscribe(), self.driver.stopped.subscribe());
        let limit = self.config.drain_timeout + STOP_GRACE;
        let undone = tokio::select! {
            _ = left.wait_for(|left| *left) => None,
            undone = stopped.wait_for(Option::is_some) => undone.ok().and_then(|undone| undone.clone()),
            () = self.wait_ended() => self.failure(),
            unrepaired = last_stop::guard_last_vote(self) => return Err(unrepaired),
            () = tokio::time::sleep(limit) => Some(format!(
                "this node could not leave the cluster within {limit:?}; writes that were not uploaded are safe in {}",
                self.config.data_dir.display()
            )),
        };
        failpoint::hit("stop.drained");
        match undone {
            Some(undone) if !undone.is_empty() => Err(last_stop::explain(self, undone)),
            _ => Ok(()),
        }
    }

    async fn depart(self: &Arc<Self>) -> Result<(), String> {
        if self.is_ended() || !*self.driver.left.borrow() {
            return Ok(()); // There is nothing to say, or why not was said.
        }
        self.engine(|engine, now| engine.handle(now, Event::Finish));
        let mut stopped = self.driver.stopped.subscribe();
        let undone = tokio::select! {
            undone = stopped.wait_for(Option::is_some) => undone.ok().and_then(|undone| undone.clone()),
            () = self.wait_ended() => None,
            () = tokio::time::sleep(STOP_GRACE) => Some("the registration is not marked as stopped".to_string()),
        };
        match undone {
            Some(undone) if !undone.is_empty() => Err(undone),
            _ => Ok(()),
        }
    }

    /// Everything ends, whatever was left undone.
    async fn finish(self: &Arc<Self>) {
        self.begin_stop();
        self.end(Unavailable::Stopped, Ended::Stopped);
        if let Some(peers) = self.peers() {
            peers.stop("stopping").await;
        }
        if let Some(db) = self.thread.stop().await {
            self.note_end(db).await;
        }
    }

    /// The next start goes on from what is known now.
    async fn note_end(&self, mut db: localdb::Writer) {
        let (point, shown) = (self.tail(), self.shown_index());
        let noted = tokio::task::spawn_blocking(move || {
            background::note_progress(&mut db, &point, shown).map_err(|e| e.to_string())
        });
        match noted.await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::warn!(
                event = "database_end_not_noted",
                %error,
                "could not record the shutdown state in the local database"
            ),
            Err(error) => tracing::warn!(
                event = "database_end_not_noted",
                %error,
                "could not record the shutdown state in the local database"
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_nodes::{HungDisk, alone};

    #[tokio::test]
    async fn a_disk_that_hangs_does_not_hold_up_the_end_of_the_process() {
        let folder = tempfile::tempdir().expect("folder");
        let node = alone(folder.path(), |_| ()).await;
        let disk = HungDisk::of(&node).await;
        let ended = tokio::time::timeout(STOP_GRACE * 2, node.finish_in_time()).await;
        assert!(ended.is_ok(), "it waits for the disk");
        disk.mend().await;
    }

    #[tokio::test]
    async fn a_stop_is_not_complete_where_the_node_fails_meanwhile() {
        let folder = tempfile::tempdir().expect("folder");
        let node = alone(folder.path(), |config| config.copies_min = 1).await;
        let held = node.0.hold_commands().await;
        let mut drained = Box::pin(node.drain());
        assert!(futures::poll!(&mut drained).is_pending());
        node.0.halt("a disk that fails".into());
        let failed = |drained: Result<(), String>| drained.is_err_and(|why| why.contains("a disk that fails"));
        assert!(failed(drained.await), "the bucket may lack what was acknowledged");
        assert!(failed(node.drain().await), "also where it had failed before");
        drop(held);
        node.finish().await;
    }

    #[tokio::test]
    async fn requests_do_not_wait_for_a_primary_on_a_node_that_ended() {
        let folder = tempfile::tempdir().expect("folder");
        let node = alone(folder.path(), |_| ()).await;
        assert!(!node.is_over());
        node.0.end(Unavailable::LeaderChanged, Ended::Rebuild("a test".into()));
        assert!(node.is_over());
        node.finish().await;
    }

    #[tokio::test]
    async fn a_node_that_ended_sets_its_database_aside_and_starts_with_another() {
        let folder = tempfile::tempdir().expect("folder");
        // The first is still there, and so are its tasks, as in a process that starts anew by itself.
        let first = alone(folder.path(), |_| ()).await;
        first.finish().await;
        first.set_aside().await.expect("nobody uses it any more");
        assert!(first.0.readers.in_use_bytes().is_err(), "it is not read either");
        let second = alone(folder.path(), |_| ()).await;
        assert_ne!(first.0.incarnation, second.0.incarnation);
        second.finish().await;
    }

    #[tokio::test]
    async fn a_backup_that_is_set_aside_does_not_replace_what_it_was_made_of() {
        let folder = tempfile::tempdir().expect("folder");
        let first = alone(folder.path(), |_| ()).await;
        first.finish().await;
        first.set_aside().await.expect("set aside");
        let data = folder.path().join("node");
        let aside = data.join(format!("set-aside-{}", first.0.incarnation));
        for file in std::fs::read_dir(&aside).expect("the folder") {
            let file = file.expect("a file");
            std::fs::copy(file.path(), data.join(file.file_name())).expect("a copy");
        }
        let kept = std::fs::read(aside.join("db.sqlite3")).expect("the first database");
        let restored = alone(folder.path(), |_| ()).await;
        assert_eq!(first.0.incarnation, restored.0.incarnation);
        restored.finish().await;
        restored.set_aside().await.expect("set aside, too");
        assert!(std::fs::read(aside.join("db.sqlite3")).expect("the first database") == kept, "it was replaced");
        assert!(data.join(format!("set-aside-{}-2", first.0.incarnation)).join("db.sqlite3").exists());
    }
}
