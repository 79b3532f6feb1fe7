//! Injects faults and operator requests, and ends them.

use crate::checks::log::quorum_rule;
use crate::environment::machine::{Backup, Faults};
use crate::environment::process::Process;
use crate::environment::{bucket, key_service};
use crate::mistakes::{self, Mistake, Turn};
use crate::node::{boot_after, node_id, terminate};
use crate::scenario::{DiskFate, Fault, Weather};
use crate::world::World;
use crate::{images, losses, operator};
use netsy_api::ids::{Incarnation, NodeId};
use netsy_bucket::control::manifest::{ClusterManifest, ElectorLock, Voter};
use netsy_bucket::encryption::manage::{self, Others};
use netsy_node::{ClusterCache, Node};
use netsy_objects::layout;
use netsy_protocol::status::Role;
use netsy_runtime::simulation::Simulator;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Counts the faults that had an effect.
pub(crate) const FAULTS: &str = "fault";

impl World {
    /// Injects the scenario's faults until the run is calm.
    pub(crate) async fn inject_faults(self: Arc<Self>) {
        let mut faults = self.scenario.faults.clone();
        faults.sort_by_key(|(at, _)| *at);
        for (at, fault) in faults {
            self.sleep_until(at).await;
            if self.clients.lock().calm {
                return;
            }
            self.journal.print(format_args!("FAULT {fault:?}"));
            if self.inject(fault) {
                self.journal.count(FAULTS);
            }
        }
    }

    /// Ends all faults for good.
    pub(crate) fn calm_down(self: &Arc<Self>) {
        self.journal.print(format_args!("CALM"));
        self.clients.lock().calm = true;
        self.heal();
    }

    /// Ends the faults that are in force, and starts every node.
    pub(crate) fn heal(self: &Arc<Self>) {
        *self.weather.lock() = Weather::FAIR;
        let is_encrypted = self.store.lock().objects.keys().any(|key| key.starts_with(layout::DATA_KEYS));
        for index in 0..self.scenario.nodes {
            self.machine(index).faults = Faults::none(self.scenario.nodes);
            self.machine(index).off_until = 0;
            self.process(index).inspect(|process| process.resume());
            // A rotation does not wait for a node that is cut off and deregistered. The operator then gives it the key.
            self.process(index).filter(|process| is_encrypted && process.state.lock().lacks_key).inspect(|p| p.kill());
            boot_after(self, index, self.between((0, 500)));
        }
    }

    pub(crate) fn manifest(&self) -> Option<ClusterManifest> {
        self.store.lock().read(layout::CLUSTER)
    }

    /// The process that acts as Primary; of several, the one with the greatest term.
    pub(crate) fn primary(&self) -> Option<Arc<Process>> {
        let term =
            |process: &Arc<Process>| process.status().filter(|status| status.role == Role::Primary).map(|s| s.term);
        let leading = self.started().into_iter().filter_map(|process| Some((term(&process)?, process)));
        leading.max_by_key(|(term, _)| *term).map(|(_, process)| process)
    }

    /// R12: too few voters still have the database that the manifest names.
    pub(crate) fn is_quorum_lost(&self) -> bool {
        // A bucket that loses objects says nothing about the voters, and those runs keep a majority of the disks.
        let Some(manifest) = self.manifest().filter(|_| !self.scenario.loses_objects()) else { return false };
        let left = manifest.voters.iter().filter(|voter| self.has_database(voter)).count();
        left < quorum_rule(&manifest).election || manifest.kept.is_some_and(|kept| !self.has_database(&kept))
    }

    /// R12: an operator declares lost the voters that are down or have lost their database.
    pub(crate) fn recover(self: &Arc<Self>) -> bool {
        let Some(manifest) = self.manifest() else { return false };
        let is_lost =
            |voter: &&Voter| !self.has_database(voter) || self.process(self.machine_of(&voter.node_id)).is_none();
        let lost: Vec<_> =
            manifest.voters.iter().chain(&manifest.kept).filter(is_lost).map(|voter| voter.node_id.clone()).collect();
        let awake: Vec<_> = self.started().into_iter().filter(|process| !process.is_paused()).collect();
        let Some(process) = self.pick(&awake).filter(|_| !lost.is_empty()) else { return false };
        self.journal.count("recovery requested");
        let without_database: Vec<_> =
            manifest.voters.iter().filter(|voter| !self.has_database(voter)).cloned().collect();
        self.log.lock().without_database.extend(without_database);
        self.log.lock().recovery_requested = true;
        operate(&process, |node| async move {
            let plan = node.plan_recovery(&lost).await?;
            node.recover(lost, &plan.confirm).await.map(drop)
        })
    }

    /// Returns false if the fault had nothing to act on.
    pub(crate) fn inject(self: &Arc<Self>, fault: Fault) -> bool {
        let (nodes, until) = (self.scenario.nodes, |length: u64| self.now() + length);
        let extend = |end: &mut u64, length: u64| *end = (*end).max(until(length));
        let primary = self.primary();
        // Without a Primary, the node that was elected and is taking over.
        let elected = || self.manifest().map(|manifest| self.machine_of(&manifest.primary.node_id));
        let on_primary = |fault: &dyn Fn(usize) -> Fault| {
            primary
                .as_ref()
                .map(|process| process.machine)
                .or_else(elected)
                .is_some_and(|node| self.inject(fault(node)))
        };
        let with_turn = |act: &dyn Fn(Turn)| self.turn_with_whole_bucket(fault).map(act).is_some();
        match fault {
            Fault::Crash { node, down, disk } => return self.crash(node, down, disk),
            Fault::CrashPrimary { down, disk } => return on_primary(&|node| Fault::Crash { node, down, disk }),
            Fault::CrashElector { down } => {
                let lock = self.store.lock().read::<ElectorLock>(layout::ELECTOR);
                return lock.is_some_and(|lock| self.crash(self.machine_of(&lock.node_id), down, DiskFate::Kept));
            }
            Fault::PowerLoss { node, down } => {
                if self.process(node).is_none() {
                    return false;
                }
                self.machine(node).off_until = until(down);
                self.machine(node).boot_id += u64::from(self.scenario.reboots);
                self.crash(node, down, DiskFate::Kept);
                self.machine(node).lose_unsynced_files().expect("a writable directory");
            }
            Fault::Pause { node, length } => {
                return self
                    .process(node)
                    .filter(|process| !process.is_paused())
                    .map(|process| process.pause(length))
                    .is_some();
            }
            Fault::PausePrimary { length } => return on_primary(&|node| Fault::Pause { node, length }),
            Fault::Isolate { node, length } => {
                for other in 0..nodes {
                    extend(&mut self.machine(node).faults.cut[other], length);
                    extend(&mut self.machine(other).faults.cut[node], length);
                }
                return nodes > 1;
            }
            Fault::Weather(weather) => *self.weather.lock() = weather,
            Fault::IsolatePrimary { length } => return on_primary(&|node| Fault::Isolate { node, length }),
            Fault::Starve { node, length } => extend(&mut self.machine(node).faults.starved, length),
            Fault::Stall { node, work, length } => self.machine(node).faults.stall = Some((until(1_500), work, length)),
            Fault::StarvePrimary { length } => return on_primary(&|node| Fault::Starve { node, length }),
            Fault::Cut { from, to, length } => {
                extend(&mut self.machine(from).faults.cut[to], length);
                return from != to;
            }
            Fault::ClosePeerPort { node, length } => extend(&mut self.machine(node).faults.port_closed, length),
            Fault::RefuseNewConnections { node, length } => {
                extend(&mut self.machine(node).faults.new_connections_refused, length)
            }
            Fault::CutStore { node, length } => extend(&mut self.machine(node).faults.store_cut, length),
            Fault::CutStoreOfPrimary { length } => return on_primary(&|node| Fault::CutStore { node, length }),
            Fault::StoreDown { length } => {
                (0..nodes).for_each(|node| extend(&mut self.machine(node).faults.store_cut, length))
            }
            Fault::StoreRefuses { length, reads } => {
                (0..nodes).for_each(|node| self.machine(node).faults.store_refuses = (until(length), reads))
            }
            Fault::StoreSlow { length, by } => {
                (0..nodes).for_each(|node| self.machine(node).faults.store_slow = (until(length), by))
            }
            Fault::KeyServiceDown { length } => extend(&mut self.key_service_down_until.lock(), length),
            Fault::RotateKey => {
                return primary.is_some_and(|primary| operate(&primary, |node| rotate_key(primary.clone(), node)));
            }
            Fault::LateAnswers { node, length, by } => self.machine(node).faults.late_responses = (until(length), by),
            Fault::LoseSnapshotPart => {
                let mut store = self.store.lock();
                let is_part =
                    |key: &&String| matches!(layout::parse_snapshot(key), Some(layout::SnapshotKey::Part { .. }));
                let newest = store.objects.keys().rfind(is_part).cloned();
                return newest.and_then(|key| store.objects.remove(&key)).is_some();
            }
            Fault::StallSync { node, length } => self.machine(node).faults.stalled_sync = length,
            Fault::SlowLink { node, length, by } => self.machine(node).faults.slow_link = (until(length), by),
            Fault::SlowLinkOfPrimary { length, by } => return on_primary(&|node| Fault::SlowLink { node, length, by }),
            Fault::SlowDisk { node, length } => extend(&mut self.machine(node).faults.slow_disk, length),
            Fault::FullDisk { node, length } => extend(&mut self.machine(node).faults.full_disk, length),
            Fault::DiskError { node } => self.machine(node).faults.disk_error = true,
            Fault::Stop { node, down } => return self.process(node).is_some_and(|process| terminate(&process, down)),
            Fault::StopAll { down } => {
                return (0..nodes).filter(|&node| self.inject(Fault::Stop { node, down })).count() > 0;
            }
            Fault::Backup { node } => {
                let is_running =
                    self.process(node).and_then(|process| process.status()).is_some_and(|status| !status.stopping);
                let Some(registered) = self.registered(node).filter(|_| is_running) else { return false };
                // It fails while the node is quarantining its database.
                return self.machine(node).back_up(Backup::Running(registered)).is_ok();
            }
            Fault::Wipe { node } | Fault::Clock { node, .. } if self.process(node).is_some() => return false,
            Fault::Wipe { node } => self.change_disk(node, DiskFate::Wiped),
            Fault::Clock { node, by } => self.machine(node).clock_offset += by,
            Fault::OtherStore { node, disk } => {
                let Some(turn) = self.turn_for_mistake(fault) else { return false };
                return self.restart_with(turn, Mistake::OtherStore, node, disk);
            }
            Fault::DropFlags { node } => {
                if !self.scenario.listed {
                    return false;
                }
                let Some(turn) = self.turn_for_mistake(fault) else { return false };
                return self.restart_with(turn, Mistake::DroppedFlags, node, DiskFate::Kept);
            }
            Fault::ForeignNode { node, reaches_peers } => {
                let Some(turn) = self.turn_for_mistake(fault) else { return false };
                mistakes::intrude(self, turn, node, false, reaches_peers);
            }
            Fault::ForeignDatabase { node } => {
                let Some(turn) = self.turn_for_mistake(fault) else { return false };
                mistakes::intrude(self, turn, node, true, true);
            }
            Fault::HideChunks { count, length } => {
                let objects = &mut self.store.lock().objects;
                let newest = objects.keys().rev().filter(|key| layout::parse_chunk(key).is_some()).take(count);
                let newest: Vec<_> = newest.cloned().collect();
                let hidden: Vec<_> = newest.iter().filter_map(|key| objects.remove_entry(key)).collect();
                self.spawn(|world| async move {
                    crate::world::sleep(length).await;
                    world.store.lock().objects.extend(hidden);
                });
            }
            Fault::LoseObjects(loss) => {
                return (self.scenario.overlaps_mistakes || self.mistakes.lock().is_empty()) && self.lose_objects(loss);
            }
            Fault::CopyBucket => {
                let (is_occupied, store) = (self.is_occupied(), self.store.lock());
                // Not while it holds another cluster, or before it holds this one.
                let is_own = !is_occupied && store.objects.contains_key(layout::CLUSTER);
                *self.bucket_copy.lock() = is_own.then(|| store.objects.clone());
            }
            Fault::UnrelatedCluster { length } => {
                return self.turn_for_mistake(fault).map(|turn| losses::occupy(self, turn, length)).is_some();
            }
            Fault::Replace { node } => {
                return self.has_every_vote()
                    && self.turn_for_mistake(fault).is_some()
                    && self.crash(node, 50, DiskFate::Wiped);
            }
            Fault::OldPrefix { node } => {
                if !self.has_every_vote() {
                    return false;
                }
                let Some(turn) = self.turn_for_mistake(fault) else { return false };
                return self.restart_with(turn, Mistake::OldPrefix, node, DiskFate::Wiped);
            }
            Fault::CloneDisk { node, renamed } => {
                return self
                    .turn_for_mistake(fault)
                    .map(|turn| mistakes::clone_disk(self, turn, node, renamed))
                    .is_some();
            }
            Fault::OlderDisk { node, length } => {
                let turn =
                    self.turn_for_mistake(fault).filter(|_| self.has_every_vote() && self.all_know_later_start(node));
                let Some(turn) = turn else { return false };
                self.inject(Fault::StoreRefuses { length, reads: true });
                self.restore_image(node, 50);
                mistakes::await_vote(self, turn, node);
            }
            Fault::TrustedImage { node, down } => {
                self.journal.is_lenient.store(true, Ordering::Relaxed);
                self.restore_image(node, down);
            }
            Fault::SwappedDisks { node } => {
                let Some(turn) = self.turn_for_mistake(fault).filter(|_| self.has_every_vote()) else { return false };
                let other = (node + 1) % nodes;
                self.crash(node, 1_000, DiskFate::Kept);
                self.crash(other, 1_000, DiskFate::Kept);
                mistakes::swap_disks(self, turn, node, other);
            }
            Fault::OtherEndpoint { node } => {
                if !self.has_every_vote() {
                    return false;
                }
                let Some(turn) = self.turn_for_mistake(fault) else { return false };
                return self.restart_with(turn, Mistake::OtherEndpoint, node, DiskFate::Kept);
            }
            Fault::MountLate { machines, length } => {
                return with_turn(&|turn| images::mount_late(self, turn, machines, length));
            }
            Fault::Drill { machines, length } => {
                return with_turn(&|turn| images::drill(self, turn, machines, length));
            }
            Fault::RevertAll { age } => {
                return with_turn(&|turn| images::revert_all(self, turn, age));
            }
            Fault::ImagesTakeOver { length } => {
                self.journal.is_lenient.store(true, Ordering::Relaxed);
                images::take_over(self, length);
            }
            Fault::SecondInstallation => {
                return with_turn(&|turn| mistakes::install_again(self, turn));
            }
            Fault::Rejoin { .. } | Fault::UpdateAddress { .. } if !self.scenario.listed => return false,
            Fault::Rejoin { node, is_down, as_learner } => {
                return with_turn(&|turn| operator::rejoin(self, turn, node, is_down, as_learner));
            }
            Fault::UpdateAddress { node } => return with_turn(&|turn| operator::update_address(self, turn, node)),
            Fault::NewAddresses { machines, outage } => {
                return with_turn(&|turn| {
                    operator::change_addresses(self, turn, images::selected(self, machines), outage)
                });
            }
            Fault::ForeignDisk { node } => return with_turn(&|turn| operator::attach_foreign_disk(self, turn, node)),
            Fault::EmptyDiskFirst { node, lead, moves } => {
                return with_turn(&|turn| operator::start_empty_first(self, turn, node, lead, moves));
            }
            Fault::MoveBucket(how) => return self.move_bucket(how),
            Fault::KeepVotes { is_stated } => *self.keeps_votes.lock() = is_stated.then_some(true),
            Fault::StateQuorum { node, quorum } => _ = self.stated_quorums.lock().insert(node, quorum),
            Fault::Recover => return self.recover(),
            Fault::Move
            | Fault::MoveTo { .. }
            | Fault::SetQuorum { .. }
            | Fault::SetCopies { .. }
            | Fault::SetElections { .. }
            | Fault::Remove { .. } => {
                return primary.is_some_and(|primary| operate(&primary, |node| request(node, fault)));
            }
        }
        true
    }

    fn turn_for_mistake(self: &Arc<Self>, mistake: Fault) -> Option<Turn> {
        self.take_turn(mistake, true)
    }

    /// For a mistake that only the bucket exposes.
    fn turn_with_whole_bucket(self: &Arc<Self>, mistake: Fault) -> Option<Turn> {
        let holder = self.store.lock().read::<ElectorLock>(layout::ELECTOR).map(|lock| lock.node_id);
        let is_whole = self.has_every_vote() && holder.is_some() && self.missing_control_object().is_none();
        self.take_turn(mistake, is_whole)
    }

    /// A first mistake needs `may_be_first`, and a cluster whose nodes all serve or that has not started at all. A
    /// second mistake needs neither, because the first has already disturbed the cluster.
    fn take_turn(self: &Arc<Self>, mistake: Fault, may_be_first: bool) -> Option<Turn> {
        let is_first = self.mistakes.lock().is_empty();
        if is_first && !may_be_first {
            return None;
        }

        let status_of = |machine| self.process(machine)?.status();
        let serves = |machine| status_of(machine).is_some_and(|status| status.primary_ready);
        let is_ready = (0..self.scenario.nodes).all(serves) || self.journal.counted("start") == 0;
        if is_first && !is_ready {
            return None;
        }
        Turn::take(self, mistake)
    }

    /// Whether every node runs with the database that holds its vote.
    pub(crate) fn has_every_vote(&self) -> bool {
        self.rests_on_disks()
            && (0..self.scenario.nodes).all(|node| self.process(node).is_some_and(|p| Self::has_vote(&p)))
    }

    /// Whether the bucket and all other nodes know of a start of `node` that its backup has not seen.
    fn all_know_later_start(&self, node: usize) -> bool {
        let Some(Backup::Running((database, boot))) = self.machine(node).backup else { return false };
        let is_later = |(known, later): (Incarnation, u64)| known == database && later > boot;
        let knows = |other: usize| {
            let cache = ClusterCache::read(&self.machine(other).data_dir());
            cache.is_some_and(|cache| cache.registrations.iter().any(|r| is_later((r.incarnation, r.boot))))
        };
        self.registered(node).is_some_and(is_later) && (0..self.scenario.nodes).all(knows)
    }

    fn restore_image(self: &Arc<Self>, node: usize, down: u64) {
        self.crash(node, down, DiskFate::Kept);
        self.machine(node).restore_image(None).expect("a backup");
        self.journal.count("backup restored");
    }

    fn restart_with(self: &Arc<Self>, turn: Turn, mistake: Mistake, node: usize, disk: DiskFate) -> bool {
        self.machine(node).next_mistake = Some((mistake, turn));
        self.crash(node, 50, disk)
    }

    fn crash(self: &Arc<Self>, node: usize, down: u64, disk: DiskFate) -> bool {
        match self.process(node) {
            Some(_) if self.machine(node).is_being_added => return false,
            Some(process) => process.kill(),
            None if self.machine(node).data_dir().exists() => return false,
            // A machine that has never run joins this way.
            None => {}
        }
        self.change_disk(node, disk);
        boot_after(self, node, down);
        true
    }

    fn change_disk(&self, node: usize, disk: DiskFate) {
        let registered = self.registered(node);
        let changed = match (disk, registered) {
            (DiskFate::Kept, _) | (DiskFate::Old, None) => return,
            // Where the voters elect, only a later registration exposes a backup, as for that of a running node.
            (DiskFate::BackedUp, _) if self.scenario.may_delegate() => {
                return drop(registered.map(|registered| self.machine(node).back_up(Backup::Running(registered))));
            }
            // It fails if the node has no database yet.
            (DiskFate::BackedUp, _) => return drop(self.machine(node).back_up(Backup::Stopped)),
            (DiskFate::Wiped, _) => self.machine(node).wipe(registered.map(|(database, _)| database)),
            (DiskFate::Old, Some(_)) => {
                // A store that is only slow still exposes a backup.
                let is_exposed = self.machine(node).faults.store_slow.0 > self.now();
                let registered = self.store.lock().registration(&node_id(node)).expect("it is registered");
                self.machine(node).restore(&registered, self.scenario.may_delegate() && !is_exposed)
            }
        };
        changed.expect("a writable directory");
        self.journal.count(if disk == DiskFate::Old { "backup restored" } else { "disk lost" });
    }

    /// A node's database and boot counter, according to the bucket.
    fn registered(&self, node: usize) -> Option<(Incarnation, u64)> {
        let member = self.machine(node).node_id.clone();
        self.store.lock().registration(&member).map(|registration| (registration.incarnation, registration.boot))
    }

    fn has_database(&self, voter: &Voter) -> bool {
        let node = self.machine_of(&voter.node_id);
        self.registered(node).is_some_and(|(database, _)| database == voter.incarnation)
            && !self.machine(node).lost_databases.contains(&voter.incarnation)
    }

    fn machine_of(&self, name: &NodeId) -> usize {
        // A generated ID begins with the host name.
        let host = name.as_str().split('-').next();
        (0..self.scenario.nodes).find(|machine| Some(node_id(*machine).as_str()) == host).expect("a node of this run")
    }
}

/// As `netsy keys rotate` does.
async fn rotate_key(process: Arc<Process>, primary: Node) -> Result<(), String> {
    let (bucket, settings) = (bucket::buckets(&process).data, key_service::settings(&process.world));
    let key = manage::create(&bucket, &settings, None, Others::Keep).await.map_err(|error| error.to_string())?;
    primary.set_data_key(key.id).await.map_err(|error| error.to_string())
}

async fn request(primary: Node, fault: Fault) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    match fault {
        Fault::MoveTo { node } => drop(primary.move_primary(Some(node_id(node))).await?),
        Fault::SetQuorum { quorum } => primary.set_cluster(Some(quorum), None).await?,
        Fault::SetCopies { copies } => primary.set_cluster(None, Some(copies)).await?,
        Fault::SetElections { elections } => primary.set_elections(elections).await?,
        Fault::Remove { node } => primary.remove_node(node_id(node)).await?,
        _ => drop(primary.move_primary(None).await?),
    }
    Ok(())
}

/// Makes an operator's request in the background. Like the command line, the operator gives up after a while.
fn operate<E: std::fmt::Display + Send, F: Future<Output = Result<(), E>> + Send + 'static>(
    process: &Process,
    request: impl FnOnce(Node) -> F,
) -> bool {
    let Some(node) = process.node() else { return false };
    let (request, journal) = (request(node), process.world.journal.clone());
    process.spawn(Box::pin(async move {
        if let Some(Err(why)) = crate::world::within(15_000, request).await {
            journal.print(format_args!("operator request rejected: {why}"));
            journal.count("operator request rejected");
        }
    }));
    true
}
