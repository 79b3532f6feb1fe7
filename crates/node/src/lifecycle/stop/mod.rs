//! Graceful shutdown (docs/internals/protocol.md, section 4).

pub(crate) mod close;

use crate::cluster::Registry;
use crate::error::{Ended, StartError, StopError, Unavailable};
use crate::handle::{Components, Node};
use crate::host::{blocking, failpoint};
use crate::lifecycle::start::database::quarantine_database;
use crate::log::progress::save_progress;
use crate::refill::moves;
use crate::telemetry::metrics::QUARANTINED;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Time allowed for shutdown in addition to `drain_timeout`, which the engine enforces.
const STOP_GRACE: Duration = Duration::from_secs(5);
const MARK_TIMEOUT: Duration = Duration::from_secs(1);
const OUTAGE_POLL_INTERVAL: Duration = Duration::from_millis(100);

impl Node {
    /// Begins a graceful shutdown: a Primary transfers leadership, a replica leaves the voters, and the last node
    /// uploads everything to object storage. The node keeps following and serves requests during and after the drain.
    /// Returns once the cluster no longer needs it. The error describes what is unfinished.
    /// During a bucket outage, the drain succeeds without its final verification of the bucket.
    pub async fn drain(&self) -> Result<(), StopError> {
        let node = &self.components;
        let had_peers = self.has_connected_peers();
        let deadline = tokio::time::Instant::now() + node.config.drain_timeout;
        self.leave().await?;

        // The last node verifies that the cluster can be restored from the bucket. A Primary that has emptied the voters
        // has already verified that while it left.
        let must_verify_bucket = if node.driver.role().is_primary() {
            node.registry.manifest().is_some_and(|manifest| !manifest.voters.is_empty())
        } else {
            !had_peers
        };
        if !must_verify_bucket {
            return Ok(());
        }

        // A replica can detect damage in the bucket, but cannot repair it.
        tokio::select! {
            biased;
            () = self.wait_for_outage() => Ok(()),
            verified = tokio::time::timeout_at(deadline, node.bucket_checker.verify()) => {
                verified.map_err(|_| node.bucket_checker.explain(StopError::NotVerified))?
            }
        }
    }

    /// Returns once this node cannot reach the bucket. A stop does not wait for the end of an outage.
    async fn wait_for_outage(&self) {
        while !self.components.driver.lacks_bucket() {
            tokio::time::sleep(OUTAGE_POLL_INTERVAL).await;
        }
    }

    /// Marks the node's registration as stopped. Call it after [`drain`](Self::drain), once no request is in flight.
    /// The error describes what is unfinished.
    pub async fn depart(&self) -> Result<(), StopError> {
        let Components { host, driver, .. } = &*self.components;
        if host.is_ended() || !driver.has_left() {
            // The node has ended, or could not leave the cluster. `drain` has already reported any failure.
            return Ok(());
        }

        let departed = tokio::select! {
            biased;
            stopped = driver.deregister() => stopped,
            () = host.wait_ended() => Ok(()),
            () = tokio::time::sleep(STOP_GRACE) => Err(StopError::NotDeregistered),
        };

        let may_record = driver.stops_as_voter() && !driver.lacks_bucket();
        if may_record && let Ok(Err(error)) = tokio::time::timeout(MARK_TIMEOUT, self.record_log_end()).await {
            tracing::debug!(%error, "could not record the end of the log in the registration");
        }

        // The cluster may be moving because this store is dead.
        if let Ok(Err(error)) = tokio::time::timeout(MARK_TIMEOUT, moves::mark_stop(&self.components)).await {
            tracing::debug!(%error, "could not record the pending move in the bucket");
        }
        departed
    }

    /// Lets a restore see whether the bucket has all of this voter's entries. The registration is not marked as stopped, or
    /// the Primary would take the vote.
    async fn record_log_end(&self) -> Result<(), StartError> {
        let Registry { me, store, .. } = &*self.components.registry;
        let Some((mut own, version)) = store.registration(&me.node_id).await? else { return Ok(()) };
        if own.names_process(me.incarnation, me.session) {
            own.set_log_end_at_stop(self.components.driver.status().end);
            store.swap_registration(Some(&version), &own).await?;
        }
        Ok(())
    }

    /// Stops the node immediately, even if work is unfinished.
    pub async fn finish(&self) {
        let node = &self.components;
        node.driver.end(Unavailable::Stopped, Ended::Stopped);
        if let Some(peers) = node.peers.get() {
            peers.stop("stopping").await;
        }
        node.forwarded.write().take();

        // If this node was the last to leave, it has just emptied the voters. It needs that manifest in its cache to
        // resume the cluster without the bucket (R21).
        if node.driver.has_left()
            && let Err(error) = node.cache.save().await
        {
            tracing::debug!(%error, "could not write cluster-cache.json");
        }

        // The next start continues from the saved progress. There is no database to save it in if the log thread ended
        // earlier.
        let Some(mut db) = node.log_thread.stop().await else { return };
        let point = node.local.uploaded();
        let applied = node.state.applied_index();
        if let Err(error) = blocking(move || Ok(save_progress(&mut db, &point, applied)?)).await.flatten() {
            tracing::warn!(
                event = "database_end_not_noted",
                %error,
                "could not record the shutdown state in the local database"
            );
        }
    }

    /// Like [`finish`](Self::finish), with a timeout so that a stalled disk cannot block the process's exit. The stored
    /// data is consistent whenever the process exits.
    pub async fn finish_in_time(&self) {
        if tokio::time::timeout(STOP_GRACE, self.finish()).await.is_err() {
            tracing::warn!(
                event = "database_not_closed",
                "could not close the local database because its disk has stalled; exiting anyway"
            );
        }
    }

    /// Quarantines the local database, so that the node can start with a new one. Call it after
    /// [`finish`](Self::finish).
    pub async fn quarantine(&self) -> Result<(), StartError> {
        let readers = self.components.local.readers.clone();
        blocking(move || readers.close()).await?;
        quarantine_database(&self.components.config, self.components.registry.me.incarnation).await?;
        QUARANTINED.given_up.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    /// Whether client requests should stop waiting for a Primary if none is known: this is the last node and it is
    /// stopping, the last node has already stopped, or this node has ended and cannot learn of a new Primary.
    pub fn is_over(&self) -> bool {
        let node = &self.components;

        // A node that has left is still Primary only if nobody could take over. The last node empties the voters as it
        // stops.
        let has_no_voters = || node.registry.manifest().is_some_and(|manifest| manifest.voters.is_empty());
        let cluster_is_stopping = node.driver.has_left() && (node.driver.role().is_primary() || has_no_voters());

        // Members that keep their votes leave no such sign. Nobody may be left to elect a Primary.
        let expects_no_election = node.driver.stops_as_voter() || !self.has_connected_peers();
        let is_leaderless = expects_no_election && !node.driver.role().has_leader();

        cluster_is_stopping || is_leaderless || node.driver.has_stopped() || node.host.is_ended()
    }

    /// Whether any peer is connected.
    pub fn has_connected_peers(&self) -> bool {
        self.components.peers.any_connected()
    }

    /// Waits until the cluster no longer needs this node. The error describes what is unfinished.
    async fn leave(&self) -> Result<(), StopError> {
        let Components { config, host, driver, bucket_checker, .. } = &*self.components;

        // After a failure, acknowledged writes may be only on this node's disk, so the stop is incomplete.
        let outcome_of_end = || host.failure().map(StopError::Failed).map_or(Ok(()), Err);
        if host.is_ended() {
            return outcome_of_end();
        }

        let limit = config.drain_timeout + STOP_GRACE;
        let left = tokio::select! {
            biased;
            left = driver.leave() => left,
            () = host.wait_ended() => outcome_of_end(),
            // The last voter must not give up its vote if the cluster could not be restored from the bucket.
            unrepaired = bucket_checker.guard_last_vote() => return Err(unrepaired),
            () = tokio::time::sleep(limit) => Err(StopError::NotLeft { limit, data_dir: config.data_dir.clone() }),
        };

        failpoint::hit("stop.drained");
        left.map_err(|reason| bucket_checker.explain(reason))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_nodes::{HungDisk, alone, buckets, eventually, member};
    use futures::future::BoxFuture;
    use netsy_peer::{ForwardReply, ForwardRequest, Remote};
    use std::sync::Arc;

    #[tokio::test]
    async fn a_hung_disk_does_not_block_the_exit() {
        let directory = tempfile::tempdir().expect("a directory");
        let node = alone(directory.path(), |_| ()).await;
        let disk = HungDisk::of(&node).await;
        let ended = tokio::time::timeout(STOP_GRACE * 2, node.finish_in_time()).await;
        assert!(ended.is_ok(), "it waits for the disk");
        disk.resume().await;
    }

    #[tokio::test]
    async fn a_stop_is_incomplete_if_the_node_fails_meanwhile() {
        let directory = tempfile::tempdir().expect("a directory");
        let node = alone(directory.path(), |config| config.copies_min = 1).await;
        let guard = node.components.driver.pause_commands().await;
        let mut drained = Box::pin(node.drain());
        assert!(futures::poll!(&mut drained).is_pending());
        node.components.driver.halt("a disk that fails".into());
        let failed =
            |drained: Result<(), StopError>| drained.is_err_and(|why| why.to_string().contains("a disk that fails"));
        assert!(failed(drained.await), "the bucket may lack what was acknowledged");
        assert!(failed(node.drain().await), "also where it had failed before");
        drop(guard);
        node.finish().await;
    }

    #[tokio::test]
    async fn requests_do_not_wait_for_a_primary_on_a_node_that_ended() {
        let directory = tempfile::tempdir().expect("a directory");
        let node = alone(directory.path(), |_| ()).await;
        assert!(!node.is_over());
        node.components.driver.end(Unavailable::LeaderChanged, Ended::Rebuild("a test".into()));
        assert!(node.is_over());
        node.finish().await;
    }

    #[tokio::test]
    async fn an_ended_node_quarantines_its_database_and_starts_with_a_new_one() {
        let directory = tempfile::tempdir().expect("a directory");
        // The first node and its tasks stay alive, as in a process that restarts its node.
        let first = alone(directory.path(), |_| ()).await;
        first.finish().await;
        first.quarantine().await.expect("nobody uses it any more");
        assert!(first.components.local.readers.in_use_bytes().is_err(), "it is not read either");
        let second = alone(directory.path(), |_| ()).await;
        assert_ne!(first.components.registry.me.incarnation, second.components.registry.me.incarnation);
        second.finish().await;
    }

    #[tokio::test]
    async fn quarantining_a_backup_does_not_overwrite_its_quarantined_original() {
        let directory = tempfile::tempdir().expect("a directory");
        let first = alone(directory.path(), |_| ()).await;
        first.finish().await;
        first.quarantine().await.expect("quarantined");
        let data = directory.path().join("node");
        let aside = data.join(format!("set-aside-{}", first.components.registry.me.incarnation));
        for file in std::fs::read_dir(&aside).expect("the folder") {
            let file = file.expect("a file");
            std::fs::copy(file.path(), data.join(file.file_name())).expect("a copy");
        }
        let kept = std::fs::read(aside.join("db.sqlite3")).expect("the first database");
        let restored = alone(directory.path(), |_| ()).await;
        assert_eq!(first.components.registry.me.incarnation, restored.components.registry.me.incarnation);
        restored.finish().await;
        restored.quarantine().await.expect("also quarantined");
        assert!(std::fs::read(aside.join("db.sqlite3")).expect("the first database") == kept, "it was replaced");
        assert!(
            data.join(format!("set-aside-{}-2", first.components.registry.me.incarnation)).join("db.sqlite3").exists()
        );
    }

    /// A process that rebuilds its database starts another node, and must not keep the first one's index.
    #[tokio::test]
    async fn a_node_lives_until_it_finishes_and_then_frees_its_state() {
        struct Server(Node);

        impl crate::Forwarded for Server {
            fn run(&self, _: Arc<Remote>, _: ForwardRequest) -> BoxFuture<'static, ForwardReply> {
                Box::pin(std::future::ready(ForwardReply::Answer(self.0.term().to_string().into())))
            }
        }

        let directory = tempfile::tempdir().expect("a directory");
        let node = member(directory.path(), "a", buckets(directory.path()).await, |_| ()).await;
        let handle = Arc::downgrade(&node.components);
        let state = Arc::downgrade(&node.components.state);
        drop(node);
        let node = Node { components: handle.upgrade().expect("it runs without a handle") };
        node.set_forwarded(Arc::new(Server(node.clone())));
        node.finish().await;
        drop(node);
        eventually("the state to be freed", || state.strong_count() == 0).await;
    }
}
