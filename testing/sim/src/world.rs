//! The state of one run. Every lock in it is held only briefly and by the run's one thread.

use crate::checks::log::CommittedLog;
use crate::environment::machine::Machine;
use crate::environment::process::Process;
use crate::environment::scheduler::Scheduler;
use crate::environment::store::Store;
use crate::journal::Journal;
use crate::moves::Locations;
use crate::rng::Rng;
use crate::scenario::{Scenario, Weather};
use crate::workload::Clients;
use netsy_mutants::Mutant;
use netsy_objects::Object;
use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

pub(crate) struct World {
    pub(crate) scenario: Scenario,
    pub(crate) mutant: Option<Mutant>,
    pub(crate) scheduler: Scheduler,
    pub(crate) journal: Arc<Journal>,
    pub(crate) rng: Mutex<Rng>,
    pub(crate) weather: Mutex<Weather>,
    pub(crate) store: Mutex<Store>,
    pub(crate) locations: Mutex<Locations>,
    /// Where a mistyped URL leads.
    pub(crate) other_store: Mutex<Store>,
    pub(crate) bucket_copy: Mutex<Option<BTreeMap<String, Object>>>,
    /// The processes of a drill, by the machine that each is a copy of.
    pub(crate) copies: Mutex<BTreeMap<usize, Arc<Process>>>,
    /// `replication.keep_vote_on_stop`, as the settings state it.
    pub(crate) keeps_votes: Mutex<Option<bool>>,
    /// `replication.quorum`, by the machines whose settings state it.
    pub(crate) stated_quorums: Mutex<BTreeMap<usize, i32>>,
    /// The machines that each mistake in progress concerns, as bits.
    pub(crate) mistakes: Mutex<Vec<u8>>,
    pub(crate) key_service_down_until: Mutex<u64>,
    pub(crate) log: Mutex<CommittedLog>,
    pub(crate) clients: Mutex<Clients>,
    /// One for each node, and a spare one for foreign processes and for auditing the bucket.
    machines: Vec<Mutex<Machine>>,
}

impl World {
    /// Data directories are created in `directory`.
    pub(crate) fn new(
        scenario: Scenario,
        mutant: Option<Mutant>,
        journal: Arc<Journal>,
        directory: &Path,
    ) -> Arc<Self> {
        let mut rng = Rng::new(scenario.seed ^ 0x5eed);
        let machine = |index| Mutex::new(Machine::new(index, directory.join(format!("n{index}")), &scenario, &mut rng));
        let machines = (0..=scenario.nodes).map(machine).collect();
        Arc::new(Self {
            mutant,
            scheduler: Scheduler::default(),
            rng: Mutex::new(rng),
            weather: Mutex::new(scenario.weather),
            store: Mutex::new(Store::new(Some(journal.clone()))),
            locations: Mutex::default(),
            other_store: Mutex::new(Store::new(None)),
            bucket_copy: Mutex::default(),
            copies: Mutex::default(),
            keeps_votes: Mutex::new(scenario.stated_keep_vote()),
            stated_quorums: Mutex::default(),
            mistakes: Mutex::default(),
            key_service_down_until: Mutex::default(),
            log: Mutex::new(CommittedLog::new(journal.clone())),
            clients: Mutex::default(),
            machines,
            journal,
            scenario,
        })
    }

    /// Milliseconds since the run began.
    pub(crate) fn now(&self) -> u64 {
        self.journal.now()
    }

    pub(crate) async fn sleep_until(&self, at: u64) {
        sleep(at.saturating_sub(self.now())).await;
    }

    /// A number from `low` to `high`, both included.
    pub(crate) fn between(&self, (low, high): (u64, u64)) -> u64 {
        self.rng.lock().range(low, high)
    }

    pub(crate) fn chance(&self, per_mille: u64) -> bool {
        self.rng.lock().chance(per_mille)
    }

    pub(crate) fn pick<T: Clone>(&self, of: &[T]) -> Option<T> {
        self.rng.lock().pick(of).cloned()
    }

    /// Runs `act` on the bucket at `location`, or without one on the bucket that a mistyped URL leads to.
    pub(crate) fn with_store<T>(&self, location: Option<usize>, act: impl FnOnce(&mut Store) -> T) -> T {
        match location {
            Some(location) => self.at_location(location, act),
            None => act(&mut self.other_store.lock()),
        }
    }

    pub(crate) fn weather(&self) -> Weather {
        *self.weather.lock()
    }

    pub(crate) fn machine(&self, index: usize) -> MutexGuard<'_, Machine> {
        self.machines[index].lock()
    }

    pub(crate) fn process(&self, index: usize) -> Option<Arc<Process>> {
        self.machine(index).process.clone()
    }

    /// The processes whose node has started.
    pub(crate) fn started(&self) -> Vec<Arc<Process>> {
        (0..self.scenario.nodes)
            .filter_map(|index| self.process(index))
            .filter(|process| process.node().is_some())
            .collect()
    }

    /// Starts a task that belongs to no process.
    pub(crate) fn spawn<F: Future<Output = ()> + Send + 'static>(self: &Arc<Self>, task: impl FnOnce(Arc<Self>) -> F) {
        self.scheduler.spawn(None, Box::pin(task(self.clone())));
    }
}

pub(crate) async fn sleep(millis: u64) {
    if millis > 0 {
        tokio::time::sleep(Duration::from_millis(millis)).await;
    }
}

/// The output of `future`, or `None` after `millis`.
pub(crate) async fn within<T>(millis: u64, future: impl Future<Output = T>) -> Option<T> {
    tokio::time::timeout(Duration::from_millis(millis), future).await.ok()
}
