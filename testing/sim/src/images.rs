//! An operator's mistakes with whole machines: volumes that are mounted late, and images that are booted or reverted to
//! (R23 to R25).

use crate::environment::machine::{Faults, copy_database};
use crate::environment::process::Process;
use crate::mistakes::{Mistake, Turn};
use crate::node::{self, boot_after, node_id};
use crate::scenario::Fault;
use crate::world::{World, sleep};
use netsy_localdb::LocalDb;
use netsy_node::{ClusterCache, Elections};
use netsy_runtime::simulation::Simulator;
use std::sync::Arc;

/// Longer than a Primary takes to upload what it has committed.
const UPLOADED_AFTER: u64 = 2_500;

/// The machines whose bits are set.
pub(crate) fn selected(world: &World, machines: u8) -> Vec<usize> {
    (0..world.scenario.nodes).filter(|machine| machines >> machine & 1 == 1).collect()
}

impl World {
    /// Whether the machine has the current database of a voter, in a cluster that elects without the bucket.
    ///
    /// This restates the node's conditions on purpose: a checker that called the node's code would share its mistakes.
    pub(crate) fn has_voters_disk(&self, machine: usize) -> bool {
        let Some(cache) = ClusterCache::read(&self.machine(machine).data_dir()) else { return false };
        let (manifest, Some(own)) = (&cache.manifest, cache.own()) else { return false };
        manifest.voters_elect()
            && manifest.quorum != 0
            && manifest.voters.len() >= manifest.copies_min as usize
            && manifest.voters.iter().any(|voter| voter.incarnation == own.incarnation)
            && self.machine(machine).restored != Some(own.incarnation)
    }

    /// R30 has kept the machine's database from a quarantine, for which it must have been due.
    pub(crate) fn check_superseded(&self, machine: usize) {
        let database = self.machine(machine).cached_database();
        let voters = self.manifest().map(|manifest| manifest.voters).unwrap_or_default();
        if voters.iter().any(|voter| Some(voter.incarnation) == database) && self.machine(machine).restored != database
        {
            self.journal
                .violation(format!("{} would have quarantined the intact database of a voter", node_id(machine)));
        }
        self.journal.count("only copy kept");
    }

    /// A database that has returned intact may be quarantined only once the voters have replaced it.
    pub(crate) fn check_returned_disk(&self, machine: usize) {
        let Some(database) = self.machine(machine).returned.take() else { return };
        let is_quarantined = self.machine(machine).data_dir().join(format!("set-aside-{database}")).exists();
        let votes = self.manifest().is_some_and(|manifest| manifest.voters.iter().any(|v| v.incarnation == database));
        if is_quarantined && votes {
            self.journal.violation(format!("{} quarantined the intact database of a voter", node_id(machine)));
        }
        self.machine(machine).superseded += usize::from(is_quarantined);
        self.journal.count(if is_quarantined { "returned disk was replaced" } else { "returned disk kept" });
    }
}

/// The `machines` crash, and run on empty directories for `length` milliseconds. Then they restart on their own volumes.
pub(crate) fn mount_late(world: &Arc<World>, turn: Turn, machines: u8, length: u64) {
    world.spawn(|world| async move {
        let (machines, _turn) = (selected(&world, machines), turn);
        for is_mounted in [false, true] {
            for machine in machines.iter().copied() {
                world.process(machine).inspect(|process| process.kill());
                let mut disk = world.machine(machine);
                disk.mount(is_mounted).expect("a writable directory");
                disk.returned = disk.cached_database();
                drop(disk);
                boot_after(&world, machine, world.between((20, 300)));
            }
            sleep(if is_mounted { 1_000 } else { length }).await;
        }
    });
}

/// All machines crash and run on their backups for `length` milliseconds. Then they restart on their own volumes.
pub(crate) fn take_over(world: &Arc<World>, length: u64) {
    world.spawn(|world| async move {
        for is_original in [false, true] {
            for machine in 0..world.scenario.nodes {
                world.process(machine).inspect(|process| process.kill());
                world.machine(machine).mount(is_original).expect("a writable directory");
                if !is_original {
                    world.machine(machine).restore_image(None).expect("a backup");
                }
                boot_after(&world, machine, 2_000);
            }
            sleep(length).await;
        }
    });
}

/// Images of the `machines` run for `length` milliseconds in a network of their own, which reaches the bucket.
pub(crate) fn drill(world: &Arc<World>, turn: Turn, machines: u8, length: u64) {
    world.spawn(|world| async move {
        let (spare, _turn) = (world.scenario.nodes, turn);
        world.machine(spare).faults = Faults::none(spare);
        let has_data = |machine: &usize| {
            let data_dir = world.machine(*machine).data_dir();
            LocalDb::is_in(&data_dir) && ClusterCache::read(&data_dir).is_some()
        };
        for machine in selected(&world, machines).into_iter().filter(has_data) {
            let process = Process::new(&world, spare);
            process.state.lock().mistake = Some(Mistake::Copy);
            let mut settings = node::settings(&process);
            settings.config = node::config(&world, machine, 1);
            let image = crate::mistakes::foreign_config(&world, machine).data_dir;
            copy_database(&settings.config.data_dir, &image).expect("a writable directory");
            (settings.config.data_dir, settings.default_elections) = (image, Elections::Voters);
            world.copies.lock().insert(machine, process.clone());
            process.clone().spawn(Box::pin(async move {
                // A refusal is as good as a start from the disk.
                if let Ok(node) = node::start(&process, settings).await {
                    let _release = Release(node);
                    std::future::pending().await
                }
            }));
        }
        sleep(length).await;
        let copies = std::mem::take(&mut *world.copies.lock());
        for (machine, copy) in copies {
            if copy.state.lock().has_registered {
                world.journal.violation(format!("a copy of {} has registered", node_id(machine)));
            }
            copy.kill();
        }
        world.journal.count("drill ended");
    });
}

/// Frees a node's database when its process is killed.
struct Release(netsy_node::Node);

impl Drop for Release {
    fn drop(&mut self) {
        self.0.release();
    }
}

/// All machines return to images that are `age` milliseconds old, at a moment when the bucket has every committed entry.
pub(crate) fn revert_all(world: &Arc<World>, turn: Turn, age: u64) {
    world.spawn(|world| async move {
        let (machines, _turn) = (0..world.scenario.nodes, turn);
        let state = || world.manifest().map(|manifest| (manifest.term, world.journal.counted("start")));
        let before = state();
        for node in machines.clone() {
            world.inject(Fault::Backup { node });
        }
        sleep(age).await;
        for node in machines.clone() {
            world.inject(Fault::Isolate { node, length: UPLOADED_AFTER });
        }
        sleep(UPLOADED_AFTER - 1).await;
        let is_uploaded = {
            let log = world.log.lock();
            log.uploaded.len() as u64 == log.last_index().0
        };
        // Older disks would elect the same terms again, which has a scenario of its own.
        if !is_uploaded || state() != before || machines.clone().any(|node| world.machine(node).backup.is_none()) {
            return;
        }
        for machine in machines {
            world.process(machine).inspect(|process| process.kill());
            world.machine(machine).restore_image(None).expect("a backup");
            boot_after(&world, machine, world.between((20, 300)));
        }
        world.journal.count("machines reverted");
    });
}
