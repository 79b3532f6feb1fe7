//! From a data directory and a bucket to a running node.
//!
//! Once it has [prepared](super::prepare) its machine, a process asks the running members whether it is a copy or uses the wrong store, which the bucket alone cannot show
//! ([`ask_members`]). It then reads its disk and the bucket ([`facts`]), and one function decides what to do ([`plan`]).
//! [`attempt`] carries that out, and decides again whenever a step changes a fact. The usual outcome is a registration
//! ([`register`]), by which peers admit the process. A node that cannot use its bucket may run from its disk instead, and
//! then repeats the same decision in the background until it can register ([`late`]). Finally [`wiring`] builds the node.

pub(crate) mod ask_members;
mod attempt;
mod challenge;
mod damaged;
pub(crate) mod database;
mod empty_disks;
pub(crate) mod etcd_restore;
mod facts;
mod first_elections;
pub(crate) mod fit;
mod former_vote;
mod late;
mod older_nodes;
mod owner;
mod plan;
mod register;
mod replaced_cluster;
mod stopped_cluster;
#[cfg(test)]
mod tests;
mod wiring;

use super::settings::NodeSettings;
use crate::cluster::manifest::store::ManifestStore;
use crate::error::StartError;
use crate::refusal::StartFailure;
use attempt::Attempt;
use futures::TryFutureExt;
use futures::future::BoxFuture;
use netsy_api::ids::LogIndex;
use netsy_bucket::control::manifest::{ClusterManifest, Registration};
use netsy_bucket::encryption::KeyedBucket;
use netsy_objects::Buckets;
use std::fmt::Display;
use std::time::Duration;

/// The pause between attempts to reach object storage at startup doubles between these bounds.
const RETRY_PAUSE_MIN: Duration = Duration::from_millis(500);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(5);

/// What a node starts from: a local database and, except during an outage, a checked bucket in which it is registered.
pub struct Opened {
    pub(crate) settings: NodeSettings,
    bucket: KeyedBucket,
    /// Unlike `bucket` and `manifest`, these bypass the gate that blocks requests before registration and during a
    /// mismatch.
    unguarded: Buckets,
    manifest: ManifestStore,
    /// The cluster's manifest, from the bucket or else the cache. `None` if the cluster does not exist yet.
    current: Option<ClusterManifest>,
    registrations: Vec<Registration>,
    local: database::Local,
    /// The last entry that the object log is known to hold.
    log_end: LogIndex,
}

impl Opened {
    /// Makes one attempt to open. If the failure is [`StartFailure::bucket_is_out`], it is safe to retry.
    pub fn attempt(settings: &NodeSettings, buckets: Buckets) -> BoxFuture<'_, Result<Self, StartFailure>> {
        Box::pin(async move { Attempt::new(settings, buckets).await?.run().await })
    }

    /// Like [`attempt`](Self::attempt), with an error whose text is for the operator.
    pub fn with_settings(settings: &NodeSettings, buckets: Buckets) -> BoxFuture<'_, Result<Self, StartError>> {
        let bucket = buckets.control.clone();
        Box::pin(Self::attempt(settings, buckets).or_else(move |failure| async move {
            Err(replaced_cluster::explain(failure, &settings.config.data_dir, &*bucket).await.into_error())
        }))
    }

    /// False if the node starts from its disk alone.
    pub fn is_registered(&self) -> bool {
        self.manifest.guard.is_admitted()
    }
}

/// Repeats `attempt` while `is_outage` accepts its error. Exiting would cause a restart loop, which tells an operator less.
pub async fn wait_for_bucket<T, E: Display, F: Future<Output = Result<T, E>>>(
    attempt: impl Fn() -> F,
    is_outage: impl Fn(&E) -> bool,
) -> Result<T, E> {
    let mut pause = RETRY_PAUSE_MIN;
    loop {
        match attempt().await {
            Err(error) if is_outage(&error) => {
                tracing::warn!(event = "start_waits", %error, "cannot use object storage; startup is waiting for it");
            }
            done => return done,
        }

        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(RETRY_PAUSE_MAX);
    }
}
