//! Runs in which a script forces an interleaving: it holds tasks at named points, and waits for states instead of times.

use crate::environment::machine::Faults;
use crate::node::{boot_after, node_id};
use crate::operator::Awaited;
use crate::run::{RunResult, describe, heal_and_check, is_settled, simulate};
use crate::scenario::{Fault, Scenario};
use crate::workload::{self, client, members};
use crate::world::{World, sleep};
use netsy_api::ids::{Incarnation, NodeId};
use netsy_bucket::control::manifest::{JsonObject, Registration};
use netsy_history::{Done, Request};
use netsy_mutants::Mutant;
use netsy_node::ClusterCache;
use netsy_objects::layout;
use netsy_protocol::status::Status;
use netsy_runtime::simulation::Point;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

/// The node that is Primary when a script begins.
pub const PRIMARY: usize = 0;
/// Milliseconds after which a script's wait is a violation.
const WAIT_MAX: u64 = 30_000;
/// Above the numbers of the workload's clients.
const FIRST_CLIENT: u32 = 1 << 16;

/// Runs `script` on an idle cluster in which every node votes. Then releases all holds, starts the scenario's clients, and
/// heals and checks the cluster as in any other run. The scenario's own faults are not injected.
pub fn run<F: Future<Output = ()> + Send + 'static>(
    scenario: Scenario,
    mutant: Option<Mutant>,
    script: fn(Cluster) -> F,
) -> RunResult {
    simulate(scenario, mutant, false, |world| async move {
        let cluster = Cluster { world: world.clone(), next_client: AtomicU32::new(FIRST_CLIENT) };
        cluster.form().await;
        script(cluster).await;

        for node in 0..world.scenario.nodes {
            world.machine(node).holds.release_all();
        }
        workload::start(&world);
        heal_and_check(&world).await
    })
}

/// A script's handle on the simulated cluster.
pub struct Cluster {
    pub(crate) world: Arc<World>,
    next_client: AtomicU32,
}

/// A request that a script has sent.
#[derive(Clone, Copy)]
pub struct Sent {
    client: u32,
}

impl Cluster {
    async fn form(&self) {
        let world = &self.world;
        let is_formed = || {
            let all_vote = world.manifest().is_some_and(|manifest| manifest.voters.len() == world.scenario.nodes);
            let may_elect = !world.scenario.may_delegate() || world.has_every_vote();
            all_vote && may_elect && is_settled(world)
        };

        if world.scenario.nodes == 1 {
            self.start(PRIMARY);
            return self.until("the cluster has formed", is_formed).await;
        }

        // The future Primary starts last, so that another node is the Elector with every seed.
        for node in PRIMARY + 1..world.scenario.nodes {
            self.start(node);
        }
        let others_are_majority = world.scenario.nodes > 2;
        if others_are_majority {
            self.until("a Primary is elected", || self.primary().is_some()).await;
        }
        self.start(PRIMARY);
        self.until("the cluster has formed", is_formed).await;

        if self.primary() != Some(PRIMARY) {
            self.inject(Fault::MoveTo { node: PRIMARY });
        }
        self.until("leadership has moved", || self.primary() == Some(PRIMARY) && is_formed()).await;
    }

    /// Ends the run with `violation` unless `condition` is true.
    pub fn check(&self, condition: bool, violation: &str) {
        if !condition {
            self.world.journal.violation(violation.to_owned());
        }
    }

    /// Waits until `condition` holds. `what` describes the condition in the trace, and in the violation after a timeout.
    pub async fn until(&self, what: &str, condition: impl Fn() -> bool) {
        let deadline = self.world.now() + WAIT_MAX;
        while !condition() {
            if self.world.now() >= deadline {
                self.world.journal.violation(format!("timed out waiting until {what}: {}", describe(&self.world)));
            }
            sleep(1).await;
        }
        self.world.journal.print(format_args!("SCRIPT {what}"));
    }

    /// Lets the tasks that are not held run for `millis` of simulated time.
    pub async fn run_for(&self, millis: u64) {
        sleep(millis).await;
    }

    /// Stops each task of `node` that arrives at `point`, also after a restart.
    pub fn hold(&self, node: usize, point: Point) {
        self.world.machine(node).holds.hold(point);
    }

    /// Waits until a task of `node` is held at `point`.
    pub async fn reached(&self, node: usize, point: Point) {
        self.until(&format!("n{node} is held at {point:?}"), || self.world.machine(node).holds.is_reached(point)).await;
    }

    /// Ends a hold.
    pub fn release(&self, node: usize, point: Point) {
        self.world.machine(node).holds.release(point);
    }

    /// Lets the held tasks pass `point` once, and waits until a task arrives there again.
    pub async fn step(&self, node: usize, point: Point) {
        self.release(node, point);
        self.hold(node, point);
        self.reached(node, point).await;
    }

    /// Injects a fault, which must have an effect.
    pub fn inject(&self, fault: Fault) {
        self.world.journal.print(format_args!("FAULT {fault:?}"));
        self.check(self.world.inject(fault), &format!("{fault:?} had no effect"));
    }

    /// Ends the faults of the network, the disks and the bucket. Holds stay in force.
    pub fn end_faults(&self) {
        let nodes = self.world.scenario.nodes;
        for node in 0..nodes {
            self.world.machine(node).faults = Faults::none(nodes);
        }
    }

    /// Object storage refuses every write of `node`, until the faults end.
    pub fn refuse_writes(&self, node: usize) {
        self.world.machine(node).faults.store_refuses = (u64::MAX, false);
    }

    /// Starts a node that is down.
    pub fn start(&self, node: usize) {
        boot_after(&self.world, node, 0);
    }

    /// Takes the volume away from a node that is down, or puts it back.
    pub fn mount(&self, node: usize, is_mounted: bool) {
        self.world.machine(node).mount(is_mounted).expect("a writable directory");
    }

    /// The boot counter in a node's registration in the bucket.
    pub fn registered_boot(&self, node: usize) -> Option<u64> {
        let registration: Registration = self.world.store.lock().read(&layout::node(&node_id(node)))?;
        Some(registration.boot)
    }

    /// Deletes a node's registration from the bucket.
    pub fn lose_registration(&self, node: usize) {
        self.world.store.lock().objects.remove(&layout::node(&node_id(node)));
    }

    /// Puts the registrations of `count` nodes into the bucket that left before any entry was uploaded.
    pub fn add_departed_nodes(&self, count: usize) {
        let mut store = self.world.store.lock();
        let template = store.registration(&node_id(PRIMARY)).expect("the Primary's registration");
        for number in 0..count {
            let departed = Registration {
                node_id: NodeId::new(format!("departed-{number}")).expect("a name"),
                incarnation: Incarnation(number as u128 + 1),
                stopped: true,
                client_urls: vec![],
                peer_urls: vec![],
                extra: Default::default(),
                ..template.clone()
            };
            store.put(&self.world, &layout::node(&departed.node_id), departed.to_json().expect("JSON").into());
        }
    }

    /// Whether the bucket has any part of a snapshot.
    pub fn has_snapshot(&self) -> bool {
        self.world.store.lock().objects.keys().any(|key| key.starts_with(layout::SNAPSHOTS))
    }

    /// How many nodes have a registration in the bucket.
    pub fn registrations(&self) -> usize {
        self.world.store.lock().objects.keys().filter(|key| key.starts_with(layout::NODES)).count()
    }

    /// Adds a learner that never starts, so that the bucket has its reservation.
    pub async fn add_learner(&self) {
        let primary = self.world.primary().expect("a Primary");
        let urls = vec!["http://added:2380".to_owned()];
        let added = members::on(&primary, |node| members::change(node, None, urls)).await;
        self.check(added.is_some(), "the learner was not added");
    }

    /// Calls MemberAdd for a voting member that never starts, and returns its ID if the call succeeded.
    pub async fn add_voter(&self) -> Option<u64> {
        let primary = self.world.primary().expect("a Primary");
        let urls = vec!["http://added:2380".to_owned()];
        members::on(&primary, |node| async move { node.add_member(&urls, false, false).await.ok() }).await
    }

    /// Removes a member that [`Self::add_voter`] has added.
    pub async fn remove_added(&self, id: u64) {
        let primary = self.world.primary().expect("a Primary");
        let removed = members::on(&primary, |node| members::change(node, Some(id), vec![])).await;
        self.check(removed.is_some(), "the member was not removed");
    }

    /// Calls MemberRemove for `node` on the Primary, and returns whether it succeeded. Once the removed member's start is
    /// refused, an operator adds it again.
    pub async fn remove_member(&self, node: usize) -> bool {
        self.remove_to_add_again(node, false).await
    }

    async fn remove_to_add_again(&self, node: usize, as_learner: bool) -> bool {
        let primary = self.world.primary().expect("a Primary");
        let member = self.world.machine(node).node_id.clone();
        self.world.machine(node).awaited = Some(Awaited::Removal { as_learner });
        members::on(&primary, |primary| async move { primary.remove_member(&member, false).await.ok() }).await.is_some()
    }

    /// Removes the member on `node`, and waits until it serves again as a learner. Nobody promotes it.
    pub async fn rejoin_as_learner(&self, node: usize) {
        let removed = self.world.machine(node).node_id.clone();
        self.check(self.remove_to_add_again(node, true).await, "the member was not removed");

        let is_added = || self.world.machine(node).node_id != removed;
        self.until("the learner is added", is_added).await;
        self.until("the learner serves", || is_settled(&self.world)).await;
        self.world.machine(node).awaited = None;
    }

    /// The database that the bucket's registration of `node` names.
    pub fn registered_database(&self, node: usize) -> Option<Incarnation> {
        self.world.store.lock().registration(&node_id(node)).map(|registration| registration.incarnation)
    }

    /// Whether the bucket's registration of `node` is a tombstone.
    pub fn has_tombstone(&self, node: usize) -> bool {
        self.world.store.lock().registration(&node_id(node)).is_some_and(|registration| registration.is_removed())
    }

    /// Sends a request from a new client, and records it in the history.
    pub fn send(&self, node: usize, request: Request) -> Sent {
        let client = self.next_client.fetch_add(1, Ordering::Relaxed);
        let process = self.world.process(node).expect("a running node");
        self.world.spawn(|world| async move { client::send(&world, client, &process, request).await });
        Sent { client }
    }

    /// The response to a request, if it has succeeded by now.
    pub fn response(&self, sent: Sent) -> Option<Done> {
        self.world.clients.lock().ops.iter().find(|op| op.client == sent.client)?.done().cloned()
    }

    /// Waits until a request has succeeded.
    pub async fn succeeded(&self, sent: Sent) -> Done {
        self.until("the request has succeeded", || self.response(sent).is_some()).await;
        self.response(sent).expect("a response")
    }

    /// Sends a request to [`PRIMARY`], and waits until it has succeeded.
    pub async fn call(&self, request: Request) -> Done {
        self.succeeded(self.send(PRIMARY, request)).await
    }

    /// Waits until the object log has every committed entry.
    pub async fn uploaded(&self) {
        let is_uploaded = || {
            let log = self.world.log.lock();
            log.uploaded.len() as u64 == log.last_index().0
        };
        self.until("the log is uploaded", is_uploaded).await;
    }

    /// How many seals of the object log `node` has written.
    pub fn seals_by(&self, node: usize) -> usize {
        let store = self.world.store.lock();
        store.checks.as_ref().expect("the cluster's store").seals_by(&node_id(node))
    }

    /// The node that acts as Primary in the greatest term.
    pub fn primary(&self) -> Option<usize> {
        self.world.primary().map(|process| process.machine)
    }

    /// Whether a node has finished its start.
    pub fn is_running(&self, node: usize) -> bool {
        self.world.process(node).is_some_and(|process| process.node().is_some())
    }

    /// Whether a node has no process.
    pub fn is_down(&self, node: usize) -> bool {
        self.world.process(node).is_none()
    }

    /// The engine's status on a running node.
    pub fn status(&self, node: usize) -> Status {
        self.world.process(node).and_then(|process| process.status()).expect("a running node")
    }

    /// The registration of `node` in the cache on the disk of `observer`.
    pub fn cached_registration(&self, observer: usize, node: usize) -> Option<Registration> {
        let cache = ClusterCache::read(&self.world.machine(observer).data_dir())?;
        cache.registrations.into_iter().find(|registration| registration.node_id == node_id(node))
    }

    /// The current value of one of [`RunResult::counters`].
    pub fn count(&self, event: &str) -> u64 {
        self.world.journal.counted(event)
    }
}
