//! What outlives a node's process: its disk, its clocks, and the faults that are in force.

use super::holds::Holds;
use super::network;
use super::process::Process;
use crate::mistakes::{Mistake, Turn};
use crate::node::node_id;
use crate::operator::Awaited;
use crate::rng::Rng;
use crate::scenario::Scenario;
use netsy_api::ids::{Incarnation, NodeId};
use netsy_bucket::control::manifest::Registration;
use netsy_node::ClusterCache;
use netsy_runtime::simulation::Work;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

pub(crate) struct Machine {
    pub(crate) process: Option<Arc<Process>>,
    pub(crate) next_mistake: Option<(Mistake, Turn)>,
    pub(crate) awaited: Option<Awaited>,
    /// The operator is adding its member again. That runs as a task of the refused process, so no crash may end it.
    pub(crate) is_being_added: bool,
    index: usize,
    /// That of its member, which gets a generated one when it is added again.
    pub(crate) node_id: NodeId,
    /// The bucket that its next process uses.
    pub(crate) location: usize,
    /// Counts its changes of address.
    pub(crate) address: u64,
    /// An operator has called MemberUpdate for its member.
    pub(crate) is_url_updated: bool,
    /// The last database that was put back from an image.
    pub(crate) restored: Option<Incarnation>,
    directory: PathBuf,
    /// Counts the wipes, if each gives the node another data directory.
    generation: Option<u64>,
    pub(crate) backup: Option<Backup>,
    /// Databases that were wiped or replaced with a backup.
    pub(crate) lost_databases: Vec<Incarnation>,
    /// The database on a volume that was mounted late, until a start has decided what becomes of it.
    pub(crate) returned: Option<Incarnation>,
    /// How often an intact database of this machine has rightly become a backup, because another took its place (R11).
    pub(crate) superseded: usize,
    pub(crate) boot_id: u64,
    /// Milliseconds by which the clocks are ahead.
    pub(crate) clock_offset: u64,
    pub(crate) clock_rate_ppm: u64,
    /// Until this time the machine is off, so connections to it get no response, not even a reset.
    pub(crate) off_until: u64,
    pub(crate) faults: Faults,
    pub(crate) holds: Holds,
}

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Backup {
    /// Made of a running node that had this registration.
    Running((Incarnation, u64)),
    /// Made between two processes.
    Stopped,
}

/// When each fault ends, in the run's milliseconds.
#[derive(Default)]
pub(crate) struct Faults {
    /// For packets to each other machine.
    pub(crate) cut: Vec<u64>,
    pub(crate) port_closed: u64,
    pub(crate) new_connections_refused: u64,
    pub(crate) store_cut: u64,
    /// Until when the store refuses writes, and whether it refuses reads too.
    pub(crate) store_refuses: (u64, bool),
    /// Until when the store's responses are late, and by how much.
    pub(crate) store_slow: (u64, u64),
    pub(crate) slow_disk: u64,
    /// How long the next sync takes, unless 0.
    pub(crate) stalled_sync: u64,
    /// Until when packets from and to the machine are late, and by how much.
    pub(crate) slow_link: (u64, u64),
    pub(crate) starved: u64,
    /// Until when work of this kind may stall, and for how long.
    pub(crate) stall: Option<(u64, Work, u64)>,
    pub(crate) full_disk: u64,
    /// The next write fails with an I/O error.
    pub(crate) disk_error: bool,
    /// Until when responses to new chunks are delayed, and by how much.
    pub(crate) late_responses: (u64, u64),
    /// The chunk for which all responses are held back, and until when.
    pub(crate) late_chunk: (String, u64),
}

impl Faults {
    pub(crate) fn none(nodes: usize) -> Self {
        Self { cut: vec![0; nodes + 1], ..Self::default() }
    }
}

impl Machine {
    pub(crate) fn new(index: usize, directory: PathBuf, scenario: &Scenario, rng: &mut Rng) -> Self {
        Self {
            process: None,
            next_mistake: None,
            awaited: None,
            is_being_added: false,
            index,
            node_id: node_id(index),
            location: 0,
            address: 0,
            is_url_updated: false,
            restored: None,
            directory,
            generation: scenario.new_machines.then_some(0),
            backup: None,
            lost_databases: vec![],
            returned: None,
            superseded: 0,
            boot_id: 0,
            clock_offset: rng.range(1, 1_000),
            clock_rate_ppm: 1_000_000 - scenario.drift_ppm / 2 + rng.below(scenario.drift_ppm + 1),
            off_until: 0,
            faults: Faults::none(scenario.nodes),
            holds: Holds::default(),
        }
    }

    /// The database that the cache in its data directory names as the node's own.
    pub(crate) fn cached_database(&self) -> Option<Incarnation> {
        Some(ClusterCache::read(&self.data_dir())?.own()?.incarnation)
    }

    /// Its peer URL.
    pub(crate) fn url(&self) -> String {
        self.url_at(self.address)
    }

    /// Its peer URL after its next change of address.
    pub(crate) fn next_url(&self) -> String {
        self.url_at(self.address + 1)
    }

    fn url_at(&self, address: u64) -> String {
        if address == 0 { network::url(self.index) } else { format!("http://n{}-{address}:2380", self.index) }
    }

    pub(crate) fn data_dir(&self) -> PathBuf {
        self.directory.join(format!("data{}", self.generation.unwrap_or(0)))
    }

    /// The commit mark is never synced, so a power loss may take it.
    pub(crate) fn lose_unsynced_files(&self) -> io::Result<()> {
        ignore_missing(std::fs::remove_file(self.data_dir().join("commit-mark")))
    }

    pub(crate) fn wipe(&mut self, database: Option<Incarnation>) -> io::Result<()> {
        self.lost_databases.extend(database);
        ignore_missing(std::fs::remove_dir_all(self.data_dir()))?;
        self.generation = self.generation.map(|wipes| wipes + 1);
        Ok(())
    }

    /// Takes the volume away from the data directory, or puts it back in place of whatever was written there meanwhile.
    pub(crate) fn mount(&mut self, is_mounted: bool) -> io::Result<()> {
        let (data, volume) = (self.data_dir(), self.directory.join("volume"));
        if is_mounted {
            ignore_missing(std::fs::remove_dir_all(&data))?;
            return std::fs::rename(volume, data);
        }
        std::fs::rename(data, volume)
    }

    pub(crate) fn back_up(&mut self, backup: Backup) -> io::Result<()> {
        self.backup = None;
        copy_database(&self.data_dir(), &self.directory.join("backup"))?;
        self.backup = Some(backup);
        Ok(())
    }

    /// Restores the backup, unless it was made during the last start of its database that is `registered`: that is
    /// indistinguishable from a crash (R11). Where the voters elect, a backup is trusted during an outage, so it `needs_bucket`
    /// to start.
    pub(crate) fn restore(&mut self, registered: &Registration, needs_bucket: bool) -> io::Result<()> {
        let is_exposed = match self.backup {
            Some(Backup::Running((database, boot))) => registered.boot_of(database).is_some_and(|last| boot < last),
            Some(Backup::Stopped) => true,
            None => false,
        };
        if !is_exposed {
            return Ok(());
        }
        self.restore_image(Some(registered.incarnation))?;
        if needs_bucket {
            ignore_missing(std::fs::remove_file(self.data_dir().join("cluster-cache.json")))?;
        }
        Ok(())
    }

    /// Puts the backup in the place of `database`, whenever it was made.
    pub(crate) fn restore_image(&mut self, database: Option<Incarnation>) -> io::Result<()> {
        self.wipe(database)?;
        copy_database(&self.directory.join("backup"), &self.data_dir())?;
        self.restored = self.cached_database();
        Ok(())
    }
}

pub(crate) fn copy_database(from: &Path, to: &Path) -> io::Result<()> {
    ignore_missing(std::fs::remove_dir_all(to))?;
    std::fs::create_dir_all(to)?;
    let copy = |name| std::fs::copy(from.join(name), to.join(name)).map(drop);
    copy("db.sqlite3")?;
    // The log last: it still holds whatever a checkpoint writes during the first copy.
    ["db.sqlite3-wal", "cluster-cache.json"].into_iter().try_for_each(|name| ignore_missing(copy(name)))
}

fn ignore_missing(result: io::Result<()>) -> io::Result<()> {
    result.or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })
}
