//! An operator moves the cluster to another bucket (R31).

use crate::environment::bucket;
use crate::environment::process::Process;
use crate::environment::store::Store;
use crate::node::{CLUSTER_ID, terminate};
use crate::run::wait_until;
use crate::scenario::{DiskFate, Fault, Move};
use crate::script::Cluster;
use crate::world::{World, sleep, within};
use netsy_api::ids::Nonce;
use netsy_bucket::control::claim::Claim;
use netsy_bucket::control::manifest::ClusterManifest;
use netsy_node::{ClusterCache, MoveView};
use netsy_objects::layout;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// A cluster that cannot move may need its old bucket first, so that returns after this many milliseconds.
const GIVE_UP_AFTER: u64 = 10_000;
/// How long the operator waits for the move before running the command again.
const REPEAT_AFTER: u64 = 3_000;
const REQUEST_TIMEOUT: u64 = 8_000;

/// The buckets of a run, which are numbered from 0.
#[derive(Default)]
pub(crate) struct Locations {
    /// The bucket whose objects are in `World::store`: the last one that the cluster has filled.
    pub(crate) current: usize,
    others: BTreeMap<usize, Store>,
    /// The buckets that respond to nobody.
    pub(crate) dead: BTreeSet<usize>,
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
        let end_before = store.last_chunk().map(|(seq, _)| seq);
        let result = act(store);
        let moves = |store: &Store| store.read::<ClusterManifest>(layout::CLUSTER).map_or(0, |found| found.moves());
        let current = &mut *self.store.lock();
        if let Some((seq, chunk)) = store.last_chunk()
            && Some(seq) > end_before
            && let Some(checks) = &current.checks
        {
            checks.chunk_written_to_old_bucket(&mut self.log.lock(), chunk);
        }

        if moves(store) > moves(current) {
            if self.journal.counted("bucket_move_complete") == 0 {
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
    let old = world.locations.lock().current;
    if how.is_old_store_dead {
        world.locations.lock().dead.insert(old);
    }
    if how.has_bad_target {
        name_bad_target(world).await;
        sleep(how.pause).await;
    }

    if how.abandons_first_target {
        let abandoned = new_location(world);
        request_until_confirmed(world, abandoned).await;
        restart(world, 0, abandoned).await;
        sleep(how.pause).await;
    }

    let target = new_location(world);
    if how.restarts_early {
        // The claim is written, but no Primary hears of it yet.
        if let Some(view) = move_view(world) {
            claim(world, target, &view).await;
            restart(world, 0, target).await;
        }
        sleep(how.pause).await;
    }

    while !attempt(world, how, target).await {
        go_back(world).await;
    }
    world.journal.count("bucket moved");
}

/// Follows the manual. Returns whether the cluster has filled the `target` in time.
async fn attempt(world: &Arc<World>, how: Move, target: usize) -> bool {
    request_until_confirmed(world, target).await;
    if how.has_bad_target {
        name_bad_target(world).await;
    }

    let nodes = world.scenario.nodes;
    let first = world.between((0, nodes as u64 - 1)) as usize;
    for machine in (0..nodes).map(|offset| (first + offset) % nodes) {
        sleep(how.pause).await;
        restart(world, machine, target).await;
    }

    // The claim may have become void, and the nodes then say to run the command again.
    let give_up_at = world.now() + GIVE_UP_AFTER;
    while !wait_until(REPEAT_AFTER, || world.locations.lock().current == target).await {
        if world.now() >= give_up_at {
            return false;
        }
        within(REQUEST_TIMEOUT, request(world, target)).await;
    }
    true
}

/// Undoes what may keep the cluster from moving: every node gets the last bucket that was filled, which works again.
async fn go_back(world: &Arc<World>) {
    world.journal.count("move retried");
    let current = world.locations.lock().current;
    world.locations.lock().dead.remove(&current);
    for machine in 0..world.scenario.nodes {
        restart(world, machine, current).await;
    }
}

async fn name_bad_target(world: &Arc<World>) {
    if within(REQUEST_TIMEOUT, request(world, new_location(world))).await.flatten().is_some() {
        world.journal.count("bad target announced");
    }
}

/// A script's steps of a move.
impl Cluster {
    /// Runs the command for a new bucket, and returns that bucket.
    pub async fn claim_bucket(&self) -> usize {
        let target = new_location(&self.world);
        request_until_confirmed(&self.world, target).await;
        target
    }

    pub async fn restart_with_bucket(&self, node: usize, bucket: usize) {
        restart(&self.world, node, bucket).await;
    }

    /// The last bucket that the cluster has filled. The first is 0.
    pub fn bucket(&self) -> usize {
        self.world.locations.lock().current
    }

    /// Makes a bucket respond to nobody, or to everybody again.
    pub fn set_bucket_dead(&self, bucket: usize, is_dead: bool) {
        let dead = &mut self.world.locations.lock().dead;
        if is_dead {
            dead.insert(bucket);
        } else {
            dead.remove(&bucket);
        }
    }
}

fn new_location(world: &World) -> usize {
    let locations = &mut *world.locations.lock();
    let location = locations.others.len() + 1;
    locations.others.insert(location, Store::new(None));
    location
}

/// Runs the command until it succeeds.
async fn request_until_confirmed(world: &Arc<World>, target: usize) {
    let mut give_up_at = world.now() + GIVE_UP_AFTER;
    while within(REQUEST_TIMEOUT, request(world, target)).await.flatten().is_none() {
        world.journal.count("move not confirmed");
        sleep(300).await;
        if world.now() >= give_up_at {
            give_up_at = u64::MAX;
            go_back(world).await;
        }
    }
}

/// As `netsy cluster move` does. Returns `None` if that fails.
async fn request(world: &Arc<World>, target: usize) -> Option<()> {
    // A node that was restarted early has filled the bucket.
    if world.locations.lock().current == target {
        return Some(());
    }

    let claim = claim(world, target, &move_view(world)?).await?;
    let primary = world.primary()?;
    let node = primary.node()?;
    primary.run(async move { node.announce_move(claim.destination(bucket::url(target))).await }).await?.ok()
}

/// `None` unless a Primary agrees that the cluster can move.
fn move_view(world: &World) -> Option<MoveView> {
    let primary = world.primary()?;
    let node = primary.node()?;
    primary.enter(|| node.check_move().map(|()| node.move_view())).ok()
}

async fn claim(world: &Arc<World>, target: usize, view: &MoveView) -> Option<Claim> {
    let claim = Claim::new(CLUSTER_ID, view.cluster_uid?, Nonce(world.rng.lock().bits().into()), view.next_number);
    let current = view.claim;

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
        wait_until(world.scenario.settings.drain_timeout, || !process.is_alive()).await;
    }
    if process.is_alive() {
        world.inject(Fault::Crash { node: machine, down: 100, disk: DiskFate::Kept });
    }
}
