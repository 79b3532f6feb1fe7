//! What every program that runs a node does when the node ends.

use crate::error::{Ended, StartError, StopError, Unavailable};
use crate::handle::Node;
use futures::future::BoxFuture;

/// The result of [`Node::close`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Exit {
    /// The node has stopped with nothing left undone.
    Stopped,
    /// The node has stopped with this work undone. Keep its data directory.
    Incomplete(String),
    /// The local database was unusable. Start the node again to rebuild it from the bucket.
    Restart,
    /// The node cannot continue, for this reason. It is not closed: exit, or call [`Node::finish_in_time`].
    Failed(String),
}

impl Node {
    /// Resolves when the node has ended or its database is damaged. Call [`close`](Self::close) then.
    pub async fn needs_closing(&self) {
        tokio::select! {
            biased;
            () = self.components.host.wait_ended() => {}
            () = self.damaged() => {}
        }
    }

    /// Whether the node has ended with an error or needs a rebuild, so that its state cannot be trusted.
    pub fn has_failed(&self) -> bool {
        let ended_abnormally = self.components.host.ended().is_some_and(|ended| !matches!(ended, Ended::Stopped));
        ended_abnormally || self.damage().is_some()
    }

    /// Whether the node is reading the object log or building its state from it.
    pub fn is_loading(&self) -> bool {
        self.components.driver.is_loading() || self.components.state.is_building()
    }

    /// Whether the node has ended, for any reason.
    pub fn has_ended(&self) -> bool {
        self.components.host.is_ended()
    }

    /// Closes the node, gracefully if it is healthy. `stop_serving` must turn clients away and wait for their requests; it is
    /// awaited at the point where that loses nothing.
    pub async fn close(&self, stop_serving: impl Future<Output = ()>) -> Result<Exit, StartError> {
        if self.damage().is_some() {
            // The next start decides whether the database can be quarantined.
            stop_serving.await;
            self.closing_damaged().await?;
            return Ok(Exit::Restart);
        }

        Ok(match self.components.host.ended() {
            None => self.stop_gracefully(stop_serving).await,
            Some(Ended::Stopped) => Exit::Stopped,
            Some(Ended::Rebuild(why)) => {
                tracing::error!(event = "database_unusable", %why, "this node cannot use its local database");
                stop_serving.await;
                self.finishing_in_quarantine().await?;
                Exit::Restart
            }
            // Clients must go elsewhere at once. What was promised is in the bucket or on disk.
            Some(Ended::Failed(why)) => Exit::Failed(why),
        })
    }

    /// Leaves the cluster, turns clients away through `stop_serving`, and logs whether the data directory is still
    /// needed.
    async fn stop_gracefully(&self, stop_serving: impl Future<Output = ()>) -> Exit {
        let has_peers = self.has_connected_peers();
        let how = if has_peers {
            "other nodes take over, then in-flight requests finish"
        } else {
            "in-flight requests finish, then everything is uploaded to object storage"
        };
        tracing::info!(event = "drain_begun", "stopping: {how}");

        let drained = if has_peers {
            // Other nodes take over first. Until its last response, this node still follows them or is the last
            // Primary.
            let drained = self.draining().await;
            stop_serving.await;
            drained
        } else {
            // Nobody can take over, so the writes must end before the final upload.
            stop_serving.await;
            self.draining().await
        };

        // This also stops the node and closes its database, even after a failed drain.
        let departed = self.departing().await;
        if let Err(undone) = drained.and(departed) {
            tracing::error!(event = "drain_incomplete", %undone, "shutdown incomplete");
            return Exit::Incomplete(undone.to_string());
        }

        if let Some(reason) = self.why_disk_is_needed() {
            tracing::info!(event = "drain_disk_needed", reason, "stopped: keep the data directory");
            return Exit::Stopped;
        }

        // A node without peers may be cut off from voters whose writes the bucket lacks, so only the manifest can tell.
        let manifest = self.components.driver.status().manifest;
        let was_last = manifest.is_some_and(|manifest| manifest.is_left_to_bucket_by(&self.components.config.node_id));
        let what = if was_last { "object storage has everything" } else { "the cluster no longer needs this node" };
        tracing::info!(event = "drain_done", "stopped: {what}");
        Exit::Stopped
    }

    fn why_disk_is_needed(&self) -> Option<&'static str> {
        if self.is_bucket_in_data_dir() {
            Some("the store is inside it")
        } else {
            self.components.driver.stops_as_voter().then_some("this node keeps its vote")
        }
    }

    // `close` is generic, so every caller compiles it. Its steps are boxed here, so that they are compiled once.

    fn closing_damaged(&self) -> BoxFuture<'_, Result<(), StartError>> {
        Box::pin(self.close_damaged())
    }

    fn finishing_in_quarantine(&self) -> BoxFuture<'_, Result<(), StartError>> {
        Box::pin(async {
            self.finish().await;
            self.quarantine().await
        })
    }

    fn draining(&self) -> BoxFuture<'_, Result<(), StopError>> {
        Box::pin(self.drain())
    }

    fn departing(&self) -> BoxFuture<'_, Result<(), StopError>> {
        Box::pin(async {
            let departed = self.depart().await;
            self.finish_in_time().await;
            departed
        })
    }

    /// Ends the node, and releases its data directory once the log thread has closed the database. That needs no
    /// runtime, and never happens while the disk is stalled. The returned future completes when it has.
    pub fn abandon(&self) -> impl Future<Output = ()> + use<> {
        self.components.driver.end(Unavailable::Stopped, Ended::Stopped);

        let node = self.clone();
        let (done, released) = tokio::sync::oneshot::channel::<()>();
        // Without a thread the directory stays locked, which is safe.
        let _ = netsy_runtime::spawn_thread("netsy-release", async move {
            drop(node.components.log_thread.stop().await);
            node.release();
            drop(done);
        });
        async { drop(released.await) }
    }

    /// Releases the data directory and the node's memory, as the end of a process does. The log thread must have ended.
    pub fn release(&self) {
        self.components.forwarded.write().take();
        self.components.local.readers.close();
    }

    /// The engine's view of the cluster.
    #[cfg(feature = "simulation")]
    pub fn engine_status(&self) -> netsy_protocol::status::Status {
        self.components.driver.status()
    }
}
