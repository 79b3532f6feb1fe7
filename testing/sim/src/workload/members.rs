//! An operator changes the member list during the faults, and every node must list each acknowledged change (R26).
//!
//! The added members are learners that never start; `operator.rs` replaces and moves those that run. Calls do not overlap, so a
//! list is linearizable if each member is in its last confirmed state, or in that of a later call whose outcome is unknown.

use super::client::{TIMEOUT_MS, accepting};
use crate::environment::network;
use crate::environment::process::Process;
use crate::world::{World, sleep, within};
use netsy_node::{MemberInfo, Node};
use std::collections::BTreeMap;
use std::sync::Arc;

/// How the URLs of the added members begin.
const ADDED: &str = "http://added-";

/// A member's peer URLs. The first one identifies it, and there are none while it is not listed.
type Urls = Vec<String>;

/// The states that each member may be in, oldest first.
type Model = BTreeMap<String, Vec<Urls>>;

pub(super) async fn run(world: Arc<World>) {
    let is_modelled = |url: &String| !world.scenario.changes_members() || url.starts_with(ADDED);
    let machines = (0..world.scenario.nodes).map(network::url).filter(is_modelled);
    let mut model: Model = machines.map(|url| (url.clone(), vec![vec![url]])).collect();
    for call in 0.. {
        sleep(world.between((100, 900))).await;
        // A recovery may discard any change.
        if world.clients.lock().stopped || world.log.lock().recovery_requested {
            return;
        }
        let Some(reader) = world.pick(&world.started()) else { continue };
        let Some(listed) = on(&reader, list).await else { continue };
        let modelled = listed.iter().filter(|member| member.peer_urls.first().is_none_or(is_modelled));
        check(&world, &mut model, &modelled.cloned().collect::<Vec<_>>());
        let (Some(primary), Some(member)) = (world.primary(), world.pick(&listed)) else { continue };
        let (first, other) = (member.peer_urls[0].clone(), format!("{ADDED}{call}:2380"));
        let (id, key, urls) = match world.between((0, 2)) {
            0 if listed.len() < world.scenario.nodes + 3 => (None, other.clone(), vec![other]),
            _ if !is_modelled(&first) => continue,
            1 if member.learner => (Some(member.id), first, vec![]),
            _ => (Some(member.id), first.clone(), vec![first, other]),
        };
        let states = model.entry(key).or_insert_with(|| vec![vec![]]);
        states.push(urls.clone());
        if on(&primary, move |node| change(node, id, urls)).await.is_some() {
            states.drain(..states.len() - 1);
            world.journal.count("member changed");
        }
    }
}

pub(crate) async fn on<T, F>(process: &Arc<Process>, call: impl FnOnce(Node) -> F) -> Option<T>
where
    T: Send + 'static,
    F: Future<Output = Option<T>> + Send + 'static,
{
    let node = accepting(process)?.node;
    // The call is cancelled in its process, as by a deadline, so that it cannot begin after a later one.
    process.run(within(TIMEOUT_MS, call(node))).await.flatten().flatten()
}

pub(crate) async fn list(node: Node) -> Option<Vec<MemberInfo>> {
    node.read_index().await.ok()?;
    node.members_linearizable().await.ok()
}

/// Adds a member, or else updates the one with this `id`, or removes it if there are no `urls`.
pub(crate) async fn change(node: Node, id: Option<u64>, urls: Urls) -> Option<()> {
    node.read_index().await.ok()?;
    let Some(id) = id else { return node.add_member(&urls, true, false).await.ok().map(drop) };
    let member = node.node_of_member(node.member(id).await?.id)?;
    if urls.is_empty() {
        node.remove_member(&member, false).await.ok()
    } else {
        node.update_member(&member, &urls).await.ok()
    }
}

fn check(world: &World, model: &mut Model, listed: &[MemberInfo]) {
    for (key, states) in model.iter_mut() {
        let found = listed.iter().find(|member| member.peer_urls.first() == Some(key));
        let urls = found.map(|member| member.peer_urls.clone()).unwrap_or_default();
        match states.iter().position(|state| *state == urls) {
            Some(at) => drop(states.drain(..at)),
            None => world.journal.violation(format!("the member list has {urls:?} for {key}, not one of {states:?}")),
        }
    }
    if let Some(stray) =
        listed.iter().find(|member| member.peer_urls.first().is_none_or(|url| !model.contains_key(url)))
    {
        world.journal.violation(format!("the member list has {stray:?}, which nobody added"));
    }
    world.journal.count("member list checked");
}
