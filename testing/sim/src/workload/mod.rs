//! Clients and watchers, which reach each node through its `Service`.

pub(crate) mod auth;
pub(crate) mod client;
pub(crate) mod members;
pub(crate) mod plan;
mod requests;
pub(crate) mod watcher;

use crate::world::World;
use bytes::Bytes;
use netsy_history::Op;
use std::collections::BTreeMap;
use std::sync::Arc;

/// What the clients of a run share.
#[derive(Default)]
pub(crate) struct Clients {
    pub(crate) ops: Vec<Op>,
    pub(crate) in_flight: usize,
    /// When a write (`true`) and a linearizable read last succeeded through each machine.
    pub(crate) served: BTreeMap<(usize, bool), u64>,
    /// See [`netsy_history::Rules::stalled`].
    pub(crate) stalled: Vec<(u32, u64)>,
    pub(crate) watchers: Vec<watcher::Watcher>,
    /// Faults have ended.
    pub(crate) calm: bool,
    /// No more requests are sent.
    pub(crate) stopped: bool,
    token: Option<Bytes>,
    values: u64,
    /// Leases have the ids from 1 to this.
    leases: u64,
}

pub(crate) fn start(world: &Arc<World>) {
    let scenario = &world.scenario;
    for number in 0..scenario.clients {
        world.spawn(|world| client::run(world, number as u32));
    }
    for (number, (at, machine, request)) in (scenario.clients as u32..).zip(scenario.requests.iter().cloned()) {
        world.spawn(|world| async move {
            world.sleep_until(at).await;
            if let Some(process) = world.process(machine) {
                client::send(&world, number, &process, request).await;
            }
        });
    }
    for number in 0..scenario.watchers {
        world.clients.lock().watchers.push(watcher::Watcher::new(number));
        world.spawn(|world| watcher::run(world, number));
    }
    if let Some((at, machine, keys)) = scenario.plan {
        world.spawn(|world| plan::send(world, at, machine, keys));
    }
    if scenario.member_calls {
        world.spawn(members::run);
    }
    if scenario.auth {
        world.spawn(auth::run);
    }
}
