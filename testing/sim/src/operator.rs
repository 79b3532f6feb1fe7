//! An operator replaces members and moves them to new addresses (R26), and does what a refused start tells it to do.

use crate::environment::machine::copy_database;
use crate::environment::process::Process;
use crate::mistakes::{self, Turn};
use crate::node::boot_after;
use crate::scenario::{DiskFate, Fault, Loss};
use crate::workload::members::{list, on};
use crate::world::{World, sleep};
use netsy_api::ids::NodeId;
use netsy_node::membership::MemberError;
use netsy_node::{ClusterCache, MemberInfo, Node, Refusal};
use std::sync::Arc;

const RETRY_PAUSE: u64 = 200;
/// Longer than a member takes to get a vote once it has caught up.
const VOTE_AFTER: u64 = 2_000;

/// What an operator has done to a machine, so that its next start should fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Awaited {
    /// Its member was removed, and is to be added again.
    Removal { as_learner: bool },
    /// It has another cluster's data directory.
    ForeignDisk,
    /// It has an empty disk, and has started first on an emptied bucket.
    LoneFounder,
}

/// Applies the remedy that `refusal` prints. Returns false if nothing that the operator did explains the refusal.
pub(crate) async fn follow_remedy(process: &Process, refusal: &Refusal) -> bool {
    let (world, machine) = (&process.world, process.machine);
    let awaited = world.machine(machine).awaited;
    match (refusal, awaited) {
        // Start it again. The run fails if the other nodes never upload those entries.
        (Refusal::OnlyCopy { .. }, _) => {
            world.check_superseded(machine);
            return true;
        }
        // Start it again once the Primary has rewritten the registration. Only a database without a vote is refused.
        (Refusal::UnknownDatabase { .. }, _) if world.scenario.overlaps_mistakes => {
            world.check_superseded(machine);
            return true;
        }
        // Run `member add`, empty the data directory, and start with `--initial-cluster-state=existing`.
        (Refusal::Removed(_) | Refusal::NotAdded { .. }, Some(Awaited::Removal { as_learner })) => {
            world.machine(machine).is_being_added = true;
            add(world, machine, as_learner).await;
            world.machine(machine).is_being_added = false;
        }
        // Move the data directory away.
        (Refusal::OtherCluster { .. }, Some(Awaited::ForeignDisk)) => world.machine(machine).awaited = None,
        _ => return false,
    }
    world.machine(machine).wipe(None).expect("a writable directory");
    world.journal.count("remedy followed");
    true
}

/// Whether the operator has caused this exit of a running node, and has only to start it again. Such an exit has no type.
pub(crate) fn explains_exit(process: &Process, why: &str) -> bool {
    match process.world.machine(process.machine).awaited {
        _ if why.contains("may hold the only copy of some writes") => {
            process.world.check_superseded(process.machine);
            true
        }
        Some(Awaited::Removal { .. }) => why.contains("permanently removed"),
        Some(Awaited::LoneFounder) => why.contains("start this node again"),
        Some(Awaited::ForeignDisk) | None => false,
    }
}

async fn add(world: &World, machine: usize, as_learner: bool) {
    let url = world.machine(machine).url();
    call(world, |node| {
        let urls = [url.clone()];
        async move { matches!(node.add_member(&urls, as_learner, false).await, Ok(_) | Err(MemberError::UrlsExist)) }
    })
    .await;
    let Some((added, _)) = members(world).await.into_iter().find(|(_, member)| member.peer_urls.contains(&url)) else {
        return world.journal.violation(format!("the member list lacks {url}, which was added"));
    };
    if as_learner {
        world.log.lock().without_vote.insert(added.clone());
    }
    let mut machine = world.machine(machine);
    (machine.node_id, machine.is_url_updated) = (added, false);
}

/// Removes the member on `machine`, which is a voter, and waits until the remedy has brought it back as a new member.
pub(crate) fn rejoin(world: &Arc<World>, turn: Turn, machine: usize, is_down: bool, as_learner: bool) {
    world.machine(machine).awaited = Some(Awaited::Removal { as_learner });
    if is_down {
        world.inject(Fault::Crash { node: machine, down: 3_000, disk: DiskFate::Kept });
    }
    world.spawn(|world| async move {
        let (_turn, member) = (turn, || world.machine(machine).node_id.clone());
        let removed = member();
        call(&world, |node| {
            let removed = removed.clone();
            async move { matches!(node.remove_member(&removed, false).await, Ok(()) | Err(MemberError::NotFound)) }
        })
        .await;
        expect(&world, &removed, |listed| listed.is_none()).await;
        until(|| world.manifest().is_some_and(|m| m.voters.iter().all(|voter| voter.node_id != removed))).await;
        world.log.lock().without_vote.insert(removed.clone());
        world.journal.count("voter removed");

        until(|| member() != removed && serves(&world, machine)).await;
        world.machine(machine).awaited = None;
        let added = member();
        if as_learner {
            sleep(VOTE_AFTER).await;
            expect(&world, &added, |listed| listed.is_some_and(|listed| listed.learner)).await;
            world.log.lock().without_vote.remove(&added);
            call(&world, |node| {
                let added = added.clone();
                async move { matches!(node.promote_member(&added).await, Ok(()) | Err(MemberError::NotLearner)) }
            })
            .await;
            world.journal.count("learner promoted");
        }
        expect(&world, &added, |listed| listed.is_some_and(|listed| !listed.learner)).await;
        until(|| votes(&world, machine)).await;
    });
}

/// Calls MemberUpdate, and then restarts `machine` at its new address.
pub(crate) fn update_address(world: &Arc<World>, turn: Turn, machine: usize) {
    world.machine(machine).is_url_updated = true;
    world.spawn(|world| async move {
        let (_turn, member) = (turn, world.machine(machine).node_id.clone());
        let urls = vec![world.machine(machine).next_url()];
        call(&world, |node| {
            let (member, urls) = (member.clone(), urls.clone());
            async move { node.update_member(&member, &urls).await.is_ok() }
        })
        .await;
        expect(&world, &member, |listed| listed.is_some_and(|listed| listed.peer_urls == urls)).await;
        // As in etcd, a member that has not learned of the update would advertise its earlier URL.
        let cached = || ClusterCache::read(&world.machine(machine).data_dir()).and_then(|cache| cache.own().cloned());
        let stored = || world.store.lock().registration(&member);
        until(|| [cached(), stored()].iter().all(|own| own.as_ref().is_some_and(|own| own.peer_urls == urls))).await;
        move_machine(&world, machine);
        until(|| votes(&world, machine)).await;
        world.journal.count("address updated");
    });
}

/// The `machines` restart at new addresses, while the store is down for `outage` milliseconds. After a MemberUpdate, a
/// member's flags no longer decide its address, so such a machine stays.
pub(crate) fn change_addresses(world: &Arc<World>, turn: Turn, mut machines: Vec<usize>, outage: u64) {
    machines.retain(|machine| !world.machine(*machine).is_url_updated);
    world.inject(Fault::StoreDown { length: outage });
    for machine in &machines {
        move_machine(world, *machine);
    }
    world.spawn(|world| async move {
        let _turn = turn;
        sleep(outage).await;
        for machine in machines {
            let url = world.machine(machine).url();
            while !members(&world).await.iter().any(|(_, member)| member.peer_urls.contains(&url)) {
                sleep(RETRY_PAUSE).await;
            }
            world.journal.count("address changed");
        }
    });
}

/// `machine` loses its disk, and restarts on the data directory of another cluster.
pub(crate) fn attach_foreign_disk(world: &Arc<World>, turn: Turn, machine: usize) {
    world.spawn(|world| async move {
        let (_turn, config) = (turn, mistakes::foreign_config(&world, machine));
        mistakes::run_other_cluster(&world, config.clone()).await;
        until(|| world.inject(Fault::Crash { node: machine, down: 50, disk: DiskFate::Wiped })).await;
        copy_database(&config.data_dir, &world.machine(machine).data_dir()).expect("a writable directory");
        world.machine(machine).awaited = Some(Awaited::ForeignDisk);
        until(|| world.machine(machine).awaited.is_none() && votes(&world, machine)).await;
    });
}

/// The bucket is emptied, and all machines crash. `machine` also loses its disk, and returns `lead` milliseconds before the rest.
pub(crate) fn start_empty_first(world: &Arc<World>, turn: Turn, machine: usize, lead: u64, moves: bool) {
    world.lose_objects(Loss::All);
    for node in 0..world.scenario.nodes {
        let (down, disk) = if node == machine { (50, DiskFate::Wiped) } else { (50 + lead, DiskFate::Kept) };
        world.inject(Fault::Crash { node, down, disk });
    }
    world.machine(machine).address += u64::from(moves);
    world.machine(machine).awaited = Some(Awaited::LoneFounder);
    world.spawn(|world| async move {
        let _turn = turn;
        until(|| votes(&world, machine)).await;
        world.machine(machine).awaited = None;
    });
}

fn move_machine(world: &Arc<World>, machine: usize) {
    world.process(machine).inspect(|process| process.kill());
    world.machine(machine).address += 1;
    boot_after(world, machine, world.between((20, 500)));
}

fn serves(world: &World, machine: usize) -> bool {
    world.process(machine).and_then(|process| process.status()).is_some_and(|status| status.primary_ready)
}

fn votes(world: &World, machine: usize) -> bool {
    world.process(machine).is_some_and(|process| World::has_vote(&process))
}

async fn until(condition: impl Fn() -> bool) {
    while !condition() {
        sleep(RETRY_PAUSE).await;
    }
}

/// Repeats a member call on the Primary until it returns true.
async fn call<F: Future<Output = bool> + Send + 'static>(world: &World, attempt: impl Fn(Node) -> F) {
    let confirmed = |node: Node| {
        let attempt = attempt(node.clone());
        async move { (node.read_index().await.is_ok() && attempt.await).then_some(()) }
    };
    loop {
        if let Some(primary) = world.primary()
            && on(&primary, confirmed).await.is_some()
        {
            return;
        }
        sleep(RETRY_PAUSE).await;
    }
}

/// A linearizable member list from any node, with the node IDs.
async fn members(world: &World) -> Vec<(NodeId, MemberInfo)> {
    let with_ids = |node: Node| async move {
        let listed = list(node.clone()).await?;
        listed.into_iter().map(|member| Some((node.node_of_member(member.id)?, member))).collect::<Option<Vec<_>>>()
    };
    loop {
        if let Some(reader) = world.pick(&world.started())
            && let Some(listed) = on(&reader, with_ids).await
        {
            return listed;
        }
        sleep(RETRY_PAUSE).await;
    }
}

/// Checks that the list shows the last acknowledged call about `member`.
async fn expect(world: &World, member: &NodeId, is_right: impl Fn(Option<&MemberInfo>) -> bool) {
    let listed = members(world).await.into_iter().find(|(node, _)| node == member).map(|(_, listed)| listed);
    if !is_right(listed.as_ref()) {
        world.journal.violation(format!("the member list has {listed:?} for {member}, against the last call"));
    }
}
