//! Waits until the workloads of a plan have their Pods again.

use super::Prepared;
use super::cluster::Cluster;
use super::error::Result;
use super::keys::WRITES_PARALLEL;
use crate::kubernetes::workload::Workload;
use crate::plan::value::Manner;
use futures::{StreamExt, TryStreamExt, stream};
use netsy_runtime::progress::Progress;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::{Instant, sleep};

const POLL: Duration = Duration::from_millis(500);

/// The result of [`Prepared::await_workloads`].
#[derive(Debug, Default)]
pub struct Rollout<'a> {
    /// The objects that were deleted and written again, because their terminating namespace had refused their Pods.
    pub renewed: Vec<Box<[u8]>>,
    /// The broken Pods that were deleted, because their StatefulSets would not replace them.
    pub deleted_pods: Vec<Box<[u8]>>,
    pub shortfalls: Vec<Shortfall<'a>>,
}

/// A workload that has fewer Pods available than it had earlier.
#[derive(Debug)]
pub struct Shortfall<'a> {
    pub key: &'a [u8],
    pub available_earlier: u64,
    /// `None` if the object is gone, or opaque.
    pub now: Option<Workload>,
    /// If it is gone, its controller may yet create it again.
    follows_owner: bool,
}

impl Prepared {
    /// Waits until each of the `workloads` has as many Pods available as it had, or until none has gained a Pod for
    /// `stall_max`. `revived` has the keys of the revived namespaces.
    /// It also writes: it deletes and recreates the objects that such a namespace left without Pods, and deletes the
    /// Pods that block a StatefulSet's rollout.
    pub async fn await_workloads<'a>(
        &self,
        cluster: &impl Cluster,
        workloads: &'a BTreeMap<Box<[u8]>, u64>,
        revived: &BTreeSet<Box<[u8]>>,
        progress: &Progress,
    ) -> Result<Rollout<'a>> {
        progress.begin("waiting for the workloads' Pods");
        let mut rollout = Rollout { renewed: self.renew_starved(cluster, revived).await?, ..Rollout::default() };

        let followers = self.plan.followers();
        // Returns the workload's state, and the Pods that were deleted because they blocked its rollout.
        let examine = async |(key, available_earlier): (&'a [u8], u64)| -> Result<_> {
            let follows_owner = followers.contains_key(key);
            let mut shortfall = Shortfall { key, available_earlier, now: None, follows_owner };
            let Some(current) = cluster.current(key).await? else { return Ok((shortfall, vec![])) };
            shortfall.now = Workload::of(self.plan.layout.resource(key), &current.value);

            let is_observed = shortfall.now.as_ref().is_some_and(|now| now.is_observed);
            let is_updated = match followers.get(key) {
                Some(step) => !self.is_as_planned(step, &current)?,
                None => self.plan.step_for(key).is_some_and(|step| step.manner == Manner::Update),
            };
            if !is_observed || !is_updated {
                return Ok((shortfall, vec![]));
            }
            Ok((shortfall, self.unblock_rollout(cluster, &current).await?))
        };

        let mut pending: Vec<(&[u8], u64)> = workloads.iter().map(|(key, available)| (&key[..], *available)).collect();
        let mut most_pods: BTreeMap<&[u8], u64> = BTreeMap::new();
        let mut last_progress = Instant::now();
        loop {
            let examined: Vec<_> = stream::iter(pending).map(examine).buffered(WRITES_PARALLEL).try_collect().await?;
            rollout.shortfalls.clear();
            for (shortfall, deleted_pods) in examined {
                rollout.deleted_pods.extend(deleted_pods);
                let most = most_pods.entry(shortfall.key).or_default();
                if shortfall.pods() > *most {
                    *most = shortfall.pods();
                    last_progress = Instant::now();
                }
                // A workload that now wants fewer Pods needs only those, but at least one. Its rollout must have
                // finished.
                if !shortfall.has_recovered() {
                    rollout.shortfalls.push(shortfall);
                }
            }

            let may_recover =
                rollout.shortfalls.iter().any(|shortfall| shortfall.now.is_some() || shortfall.follows_owner);
            if !may_recover || last_progress.elapsed() >= self.stall_max {
                return Ok(rollout);
            }

            pending = rollout.shortfalls.iter().map(|shortfall| (shortfall.key, shortfall.available_earlier)).collect();
            sleep(POLL).await;
        }
    }
}

impl Shortfall<'_> {
    /// Grows while the workload makes progress.
    fn pods(&self) -> u64 {
        self.now.as_ref().map_or(0, |now| now.available.saturating_add(now.updated))
    }

    fn has_recovered(&self) -> bool {
        self.now.as_ref().is_some_and(|now| now.has_recovered(self.available_earlier))
    }
}
