//! Prepares a start: finds the reasons to refuse it, and changes nothing.
//!
//! Every start takes these steps ([`prepare`]), and then runs from their result. A check takes the same steps and stops:
//! outside a node ([`check_start`]), or within the running one ([`rehearsal`](super::rehearsal)). The three differ only in
//! their [`Predecessor`], whose ports and lock are no obstacle.
//!
//! A start reads the bucket later, when its database is open, and judges it with the same [`Fit`](super::start::fit::Fit).

mod addresses;
pub(super) mod bucket;
mod files;
mod identity;
mod next_start;
mod quotas;

pub(super) use files::check_executable;
pub use files::check_log_file;
pub use next_start::{EtcdFiles, NextStart, Quotas, Side};

use crate::handle::Node;
use crate::host::blocking;
use crate::telemetry::rehearsals::{Depth, Step};
use netsy_net::tls::CertificateFiles;
use netsy_objects::Buckets;
use netsy_objects::probe::AccessCheck;
use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::sync::Arc;

type StepResult = Result<(), Box<dyn std::error::Error + Send + Sync>>;

/// A step that needs only this machine. It blocks.
struct LocalStep {
    step: Step,
    /// The least depth that includes it.
    depth: Depth,
    run: fn(&NextStart, &Predecessor) -> StepResult,
}

const LOCAL_STEPS: [LocalStep; 6] = [
    LocalStep { step: Step::Certificates, depth: Depth::Files, run: files::check_certificates },
    LocalStep { step: Step::LogFiles, depth: Depth::Files, run: files::check_log_files },
    LocalStep { step: Step::Addresses, depth: Depth::Machine, run: addresses::check },
    LocalStep { step: Step::DataDirectory, depth: Depth::Machine, run: files::check_data_directory },
    LocalStep { step: Step::EtcdFiles, depth: Depth::Machine, run: files::check_etcd_files },
    LocalStep { step: Step::Quotas, depth: Depth::Machine, run: quotas::check },
];

/// The process that a start replaces.
#[derive(Clone)]
pub(super) enum Predecessor {
    /// The start is happening now.
    Gone,
    /// A command checks the start, while a node may be running beside it.
    Unknown,
    /// This process.
    Running(Arc<Running>),
}

/// A running node that checks its restart.
pub(super) struct Running {
    pub(super) node: Node,
    /// What the node started with.
    pub(super) started: NextStart,
    /// They bypass the gate that blocks the node's own requests.
    pub(super) buckets: Buckets,
    pub(super) access: AccessCheck,
}

impl Predecessor {
    fn running(&self) -> Option<&Running> {
        match self {
            Self::Running(running) => Some(running),
            Self::Gone | Self::Unknown => None,
        }
    }
}

/// Why a step of the start fails.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{error}")]
pub struct StepFailure {
    pub step: Step,
    pub error: String,
    /// The error may quote a file, so the status, which needs no credentials, must not show it.
    pub(super) is_private: bool,
    /// Otherwise the node would come back, but could not do all of its work.
    pub(super) blocks_restart: bool,
}

impl StepFailure {
    pub(super) fn new(step: Step, error: impl Display) -> Self {
        Self { step, error: error.to_string(), is_private: false, blocks_restart: true }
    }

    pub(super) fn private(step: Step, error: impl Display) -> Self {
        Self { is_private: true, ..Self::new(step, error) }
    }
}

/// A start that has passed the steps on its machine. A process takes its paths and its addresses from here.
#[derive(Clone)]
pub struct Prepared {
    start: NextStart,
    data_dir: PathBuf,
}

impl Prepared {
    pub fn start(&self) -> &NextStart {
        &self.start
    }

    /// Records the certificates of both sides, once the start has generated those that were missing.
    pub fn set_certificates(
        &mut self,
        clients: Option<Arc<dyn CertificateFiles>>,
        peers: Option<Arc<dyn CertificateFiles>>,
    ) {
        self.start.clients.certificates = clients;
        self.start.peers.certificates = peers;
    }

    pub fn data_dir(&self) -> &Path {
        &self.data_dir
    }
}

/// Prepares a start that is happening now. Fails at the first step that does. Blocks.
pub fn prepare(start: NextStart) -> Result<Prepared, StepFailure> {
    if let Some(failure) = local_failures(&start, &Predecessor::Gone, Depth::Machine).next() {
        return Err(failure);
    }

    let data_dir =
        start.data_dir.clone().ok_or_else(|| StepFailure::new(Step::Settings, "no data directory is set"))?;
    Ok(Prepared { start, data_dir })
}

/// Checks the `next` start outside a node. Returns the first failure of each step.
pub async fn check_start(next: &NextStart, depth: Depth) -> Vec<StepFailure> {
    let mut failures = check_machine(next, Predecessor::Unknown, depth).await;
    if depth == Depth::Bucket {
        failures.extend(bucket::check(next, None).await.err());
    }
    failures
}

/// Takes the steps up to this `depth` that send no request.
pub(super) async fn check_machine(next: &NextStart, predecessor: Predecessor, depth: Depth) -> Vec<StepFailure> {
    let mut failures = vec![];
    if let Some(running) = predecessor.running() {
        failures.extend(identity::check(next, running).await.err());
    }

    let next = next.clone();
    match blocking(move || Vec::from_iter(local_failures(&next, &predecessor, depth))).await {
        Ok(local) => failures.extend(local),
        Err(error) => failures.push(StepFailure::new(Step::Settings, error)),
    }
    failures
}

fn local_failures(next: &NextStart, predecessor: &Predecessor, depth: Depth) -> impl Iterator<Item = StepFailure> {
    let steps = LOCAL_STEPS.iter().filter(move |local| local.depth <= depth);
    steps.filter_map(|local| Some(StepFailure::new(local.step, (local.run)(next, predecessor).err()?)))
}

#[cfg(test)]
mod tests;
