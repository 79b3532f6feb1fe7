//! An operator moves the cluster to another bucket (R31).

use crate::environment::bucket;
use crate::environment::process::Process;
use crate::environment::store::Store;
use crate::node::{CLUSTER_ID, terminate};
use crate::scenario::{DiskFate, Fault, Move};
use crate::world::{World, sleep, within};
use netsy_api::ids::Nonce;
use netsy_bucket::control::claim::Claim;
use netsy_bucket::control::manifest::ClusterManifest;
use netsy_node::ClusterCache;
use netsy_objects::layout;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// A cluster that cannot move may need its old bucket first, so that returns after this many milliseconds.
const GIVE_UP_AFTER: u64 = 10_000;
const REQUEST_TIMEOUT: u64 = 8_000;

/// The buckets of a run, which are numbered from 0.
#[derive(Default)]
pub(crate) struct Locations {
    /// The bucket whose objects are in `World::store`: the last one that the cluster has filled.
    pub(crate) current: usize,
    others: BTreeMap<usize, Store>,
    /// The buckets that respond to nobody.
    pub(crate) dead: BTreeSet<usize>,
    /// The buckets to which a Primary was asked to move.
    requested: BTreeSet<usize>,
    pub(crate) is_moving: bool,
}

impl World {
    /// Runs `act` on the bucket at `location`. If that fills the bucket, it becomes the one that the checks follow.
    pub(crate) fn at_location<T>(&self, location: usize, act: impl FnOnce(&mut Store) -> T) -> T {
        let locations = &mut *self.locations.lock();
        if location == locations.current {
            return act(&mut self.store.lock());
        }

        let store = locations.others.get_mut(&location).expect("a bucket of this run");
        let result = act(store);
        let moves = |store: &Store| store.read::<ClusterManifest>(layout::CLUSTER).map_or(0, |found| found.moves());
        let current = &mut *self.store.lock();
        if moves(store) > moves(current) {
            if !locations.requested.contains(&location) {
                self.journal
                    .violation(format!("bucket {location} was filled, although the cluster has not moved there"));
            }

            let mut filled = locations.others.remove(&location).expect("it was there");
            filled.checks = current.checks.take();
            filled.checks.iter_mut().for_each(|checks| checks.has_gaps = true);
            locations.others.insert(locations.current, std::mem::replace(current, filled));
            locations.current = location;
            self.journal.count("bucket filled");
        }
        result
    }

    /// Returns false during another move, and until every node has data.
    pub(crate) fn move_bucket(self: &Arc<Self>, how: Move) -> bool {
        let has_data = |machine| ClusterCache::read(&self.machine(machine).data_dir()).is_some();
        if !(0..self.scenario.nodes).all(has_data) || std::mem::replace(&mut self.locations.lock().is_moving, true) {
            return false;
        }

        self.spawn(|world| async move {
            run(&world, how).await;
            world.locations.lock().is_moving = false;
        });
        true
    }
}

async fn run(world: &Arc<World>, how: Move) {
    let old = world.machine(0).location;
    if how.is_old_store_dead {
        world.locations.lock().dead.insert(old);
    }

    if how.abandons_first_target {
        let abandoned = new_location(world);
        request_until_confirmed(world, old, abandoned).await;
        restart(world, 0, abandoned).await;
    }

    let target = new_location(world);
    if how.restarts_early {
        // The claim is written, but no Primary hears of it yet.
        claim(world, target, None).await;
        restart(world, 0, target).await;
        sleep(how.pause).await;
    }
    request_until_confirmed(world, old, target).await;
    world.journal.count("bucket moved");

    let nodes = world.scenario.nodes;
    let first = world.between((0, nodes as u64 - 1)) as usize;
    for machine in (0..nodes).map(|offset| (first + offset) % nodes) {
        sleep(how.pause).await;
        restart(world, machine, target).await;
    }
}

fn new_location(world: &World) -> usize {
    let locations = &mut *world.locations.lock();
    let location = locations.others.len() + 1;
    locations.others.insert(location, Store::new(None));
    location
}

/// Runs the command until it succeeds. After a while, the operator undoes what may keep the cluster from moving.
async fn request_until_confirmed(world: &Arc<World>, old: usize, target: usize) {
    let mut give_up_at = world.now() + GIVE_UP_AFTER;
    while within(REQUEST_TIMEOUT, request(world, target)).await.flatten().is_none() {
        world.journal.count("move not confirmed");
        sleep(300).await;
        if world.now() < give_up_at {
            continue;
        }

        give_up_at = u64::MAX;
        world.locations.lock().dead.remove(&old);
        let has_restarted_early = world.machine(0).location == target;
        if has_restarted_early && world.locations.lock().current != target {
            restart(world, 0, old).await;
        }
    }
}

/// As `netsy cluster move` does. Returns `None` if that fails.
async fn request(world: &Arc<World>, target: usize) -> Option<()> {
    // An earlier request has taken effect, and a node that was restarted early has filled the bucket.
    if world.locations.lock().current == target {
        return Some(());
    }

    let primary = world.primary()?;
    let node = primary.node()?;
    let current = primary.enter(|| node.check_move().map(|()| node.move_view().claim)).ok()?;
    let claim = claim(world, target, current).await?;
    world.locations.lock().requested.insert(target);
    primary.run(async move { node.move_bucket(claim, bucket::url(target)).await }).await?.ok()
}

async fn claim(world: &Arc<World>, target: usize, current: Option<Nonce>) -> Option<Nonce> {
    let uid = world.manifest()?.cluster_uid()?;
    let claim = Claim::new(CLUSTER_ID, uid, Nonce(world.rng.lock().bits().into()));

    let command = Process::new(world, world.scenario.nodes);
    command.state.lock().location = target;
    let bucket = bucket::buckets(&command).data;
    let written = command.run(async move { claim.write(&*bucket, current).await }).await;
    command.kill();
    written?.ok()
}

/// Gives a node the bucket at `location`, and waits until no process with its earlier settings is left.
async fn restart(world: &Arc<World>, machine: usize, location: usize) {
    world.machine(machine).location = location;
    let Some(process) = world.process(machine) else { return };
    if process.state.lock().location == location {
        return;
    }

    if world.chance(700) && terminate(&process, 100) {
        crate::run::wait_until(world.scenario.settings.drain_timeout, || !process.is_alive()).await;
    }
    if process.is_alive() {
        world.inject(Fault::Crash { node: machine, down: 100, disk: DiskFate::Kept });
    }
}
