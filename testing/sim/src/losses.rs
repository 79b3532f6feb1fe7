//! The bucket loses objects, or another cluster takes its place (R19).

use crate::environment::process::Process;
use crate::mistakes::{self, Turn};
use crate::node::node_id;
use crate::scenario::Loss;
use crate::world::{World, sleep};
use netsy_api::ids::NodeId;
use netsy_node::ClusterCache;
use netsy_objects::{Version, layout};
use netsy_protocol::status::Status;
use std::sync::Arc;

/// After this many milliseconds, every node has noticed another cluster in its bucket.
const NOTICED_AFTER: u64 = 5_000;

impl World {
    /// Whether every member votes, and the running ones can elect without the bucket. Otherwise the bucket is the authority,
    /// and what it loses may be gone for good.
    pub(crate) fn rests_on_disks(&self) -> bool {
        let is_settled = |process: &Arc<Process>| {
            let is_delegated = process.node().is_some_and(|node| process.enter(|| node.elects_without_bucket()));
            let has_all_voters = |status: Status| {
                status.manifest.is_some_and(|manifest| manifest.voters.len() == self.scenario.nodes) && !status.changing
            };
            is_delegated && process.status().is_some_and(has_all_voters)
        };
        // A node needs a moment after it has joined to record that on its disk. Until then, an earlier database may hold its vote.
        let has_recorded = |machine| {
            let Some(cache) = ClusterCache::read(&self.machine(machine).data_dir()) else { return false };
            let voters = &cache.manifest.voters;
            let has_vote =
                cache.own().is_some_and(|own| voters.iter().any(|voter| voter.incarnation == own.incarnation));
            has_vote && voters.len() == self.scenario.nodes
        };
        self.primary().is_some() && (0..self.scenario.nodes).all(has_recorded) && self.started().iter().all(is_settled)
    }

    /// Whether the voters have had a delegation, and nothing in this run makes them revoke it.
    pub(crate) fn is_delegated_for_good(&self) -> bool {
        self.scenario.last_store_fault.is_some() && self.journal.counted("objects lost") > 0
    }

    /// Whether the process runs with the database that holds its node's vote.
    pub(crate) fn has_vote(process: &Arc<Process>) -> bool {
        let Some(Status { nodes, manifest: Some(manifest), .. }) = process.status() else { return false };
        let member = process.world.machine(process.machine).node_id.clone();
        let own = nodes.iter().find(|known| known.node.node_id == member);
        own.is_some_and(|own| manifest.voters.iter().any(|voter| voter.incarnation == own.node.incarnation))
    }

    pub(crate) fn is_occupied(&self) -> bool {
        self.store.lock().checks.as_ref().is_some_and(|checks| checks.is_occupied)
    }

    /// Returns false if nothing was lost.
    pub(crate) fn lose_objects(&self, loss: Loss) -> bool {
        if !self.rests_on_disks() || self.is_occupied() {
            return false;
        }
        let mut store = self.store.lock();
        let below =
            |prefix: &str| store.objects.keys().filter(|key| key.starts_with(prefix)).cloned().collect::<Vec<_>>();
        let lost: Vec<String> = match loss {
            Loss::All => below(""),
            Loss::Control => below("").into_iter().filter(|key| key.ends_with(".json")).collect(),
            Loss::Registrations => below(layout::NODES),
            Loss::Newest(count) => below(layout::LOG).into_iter().rev().take(count).collect(),
            Loss::Oldest(count) => [layout::LOG, layout::SEGMENTS, layout::SNAPSHOTS]
                .into_iter()
                .flat_map(|prefix| below(prefix).into_iter().take(count))
                .collect(),
            Loss::Rollback => {
                let Some(copy) = self.bucket_copy.lock().clone() else { return false };
                store.objects = copy;
                vec![]
            }
            Loss::DamagedRegistration(node) => {
                let Some(object) = store.objects.get_mut(&layout::node(&node_id(node))) else { return false };
                (object.bytes, object.version) = ("{".into(), Version::new("damaged".to_owned()));
                vec![]
            }
            Loss::CorruptManifest => {
                let Some(object) = store.objects.get_mut(layout::CLUSTER) else { return false };
                object.bytes = Default::default();
                object.version = Version::new("corrupt".to_owned());
                vec![]
            }
            Loss::RegistrationRollback => {
                let Some(copy) = self.bucket_copy.lock().clone() else { return false };
                store.objects.extend(copy.into_iter().filter(|(key, _)| key.starts_with(layout::NODES)));
                vec![]
            }
        };
        store.objects.retain(|key, _| !lost.contains(key));
        store.checks.iter_mut().for_each(|checks| checks.has_gaps = true);
        self.journal.count("objects lost");
        true
    }

    /// What keeps a cluster from starting on the bucket alone, other than its log.
    pub(crate) fn missing_control_object(&self) -> Option<String> {
        let term = self.primary().and_then(|primary| primary.status()).map(|status| status.term);
        let (manifest, store) = (self.manifest(), self.store.lock());
        let Some(manifest) = manifest.filter(|manifest| Some(manifest.term) == term) else {
            return Some(format!("a manifest of term {term:?}"));
        };
        let is_registered = |member: &NodeId| {
            let voter = manifest.voters.iter().find(|voter| voter.node_id == *member);
            store.registration(member).is_some_and(|found| {
                voter.is_none_or(|voter| voter.incarnation == found.incarnation)
                    && found.membership().is_some() == self.scenario.listed
            })
        };
        let mut members = (0..self.scenario.nodes).map(|machine| self.machine(machine).node_id.clone());
        members.find(|member| !is_registered(member)).map(|member| layout::node(&member))
    }
}

/// Puts another cluster into the bucket for `length` milliseconds. Nobody may change its objects.
pub(crate) fn occupy(world: &Arc<World>, turn: Turn, length: u64) {
    world.spawn(|world| async move {
        let _turn = turn;
        mistakes::run_other_cluster(&world, mistakes::foreign_config(&world, 0)).await;
        if !world.rests_on_disks() || world.started().len() < world.scenario.nodes {
            return;
        }
        let replace = |objects, is_occupied| {
            let mut store = world.store.lock();
            store.objects = objects;
            store.checks.iter_mut().for_each(|checks| (checks.has_gaps, checks.is_occupied) = (true, is_occupied));
        };
        let objects = std::mem::take(&mut world.other_store.lock().objects);
        replace(objects, true);
        let versions = || world.store.lock().objects.values().map(|object| object.version.clone()).collect::<Vec<_>>();
        sleep(NOTICED_AFTER).await;
        let before = versions();
        sleep(length.saturating_sub(NOTICED_AFTER)).await;
        if versions() != before {
            world.journal.violation("a node changed the objects of an unrelated cluster".to_owned());
        }
        replace(Default::default(), false);
        world.journal.count("unrelated cluster removed");
    });
}
