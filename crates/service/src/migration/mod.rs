//! Migration from a running etcd: copy it, follow it while forwarding writes, then fence it and take over.
//!
//! Only the Primary talks to etcd. The state is the system record [`Migration`], so a new Primary continues from the log.
//! See docs/decisions/0035-cutover.md.

mod connection;
mod copy;
mod credentials;
mod cutover;
mod error;
mod etcd;
mod fence;
mod follower;
mod image;
mod leases;
pub(crate) mod operator;
mod other_clients;
pub(crate) mod preflight;
pub(crate) mod proxy;
mod readiness;
mod same_history;
mod scratch_file;
mod spool;
mod tail;
mod warnings;

pub use credentials::MIGRATION_VARIABLES;
pub(crate) use follower::run;

use crate::status::{Code, Status};
use error::MigrationError;
use etcd::Etcd;
use futures::FutureExt;
use netsy_api::operator::migrate_request::Cutover;
use netsy_api::record::Migration;
use netsy_node::{Node, Probed};
use netsy_runtime::progress::Progress;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32};
use tokio::sync::watch;

/// What the Primary's follower shares with requests.
#[derive(Default)]
pub(crate) struct Migrator {
    etcd: Mutex<Option<Arc<Etcd>>>,
    grants: leases::RecentGrants,
    progress: Progress,
    /// The current failure of each of the follower's tasks.
    problems: Arc<Mutex<BTreeMap<&'static str, String>>>,
    /// The cutover or dry run that was requested and has not ended.
    cutover: watch::Sender<Option<Requested>>,
    cutover_failure: Mutex<String>,
    /// The outcome of the last dry run, once it has ended.
    dry_run: Mutex<Option<Result<(), MigrationError>>>,
    fence: fence::FenceChecker,
    /// The attempts whose alarms were seen to be disarmed.
    lifted: AtomicU32,
    /// etcd's users or roles have changed, and copying them has failed.
    auth_is_stale: AtomicBool,
}

#[derive(Clone)]
struct Requested {
    options: Cutover,
    is_dry_run: bool,
}

impl Migrator {
    fn etcd(&self, node: &Node, migration: &Migration) -> Arc<Etcd> {
        let mut etcd = self.etcd.lock();
        // A request with an outdated record must not replace the follower's client: nothing would check its members.
        let applied = node.migration();
        let migration = applied.as_deref().unwrap_or(migration);
        etcd.take_if(|etcd| etcd.endpoints != migration.endpoints);
        etcd.get_or_insert_with(|| Arc::new(Etcd::new(node.clone(), migration))).clone()
    }

    /// Records the outcome of a task's round, and logs a new failure.
    fn report(&self, task: &'static str, outcome: Result<(), MigrationError>) {
        let mut problems = self.problems.lock();
        match outcome.map_err(|error| error.to_string()) {
            Ok(()) => drop(problems.remove(task)),
            Err(error) if problems.get(task) == Some(&error) => {}
            Err(error) => {
                tracing::warn!(event = "migration_step_failed", task, %error, "cannot follow etcd; retrying");
                problems.insert(task, error);
            }
        }
    }

    /// Makes the failure of a task a condition of `node`.
    fn report_problems_to(&self, node: &Node) {
        let problems = self.problems.clone();
        let probe = move || problems.lock().values().next().map(|why| format!("cannot follow etcd: {why}"));
        node.probe_condition(Probed::Migration, probe);
    }

    /// Forgets the tasks of the follower's previous state.
    fn reset(&self) {
        self.progress.begin("");
        self.problems.lock().clear();
        *self.dry_run.lock() = None;
        self.cutover.send_replace(None);
    }
}

/// Fails if the keys are incomplete or stale, or may have been since the record counted `copies`.
pub(crate) fn check_serves(migration: Option<&Arc<Migration>>, copies: u32) -> Result<(), Status> {
    let Some(migration) = migration else { return Ok(()) };
    let was_copied = (migration.copies != copies).then_some("etcd's data was copied meanwhile: try again");
    match migration.refusal().or(was_copied) {
        Some(why) => Err(Status::new(Code::Unavailable, format!("netsy: {why}"))),
        None => Ok(()),
    }
}

/// The record's count of copies from etcd, to pass to [`check_serves`] later.
pub(crate) fn copy_count(migration: Option<&Arc<Migration>>) -> u32 {
    migration.map_or(0, |migration| migration.copies)
}

/// Resolves if a pending migration stops serving keys. No event would end a watch then.
pub(crate) fn stops_serving(node: &Node) -> impl Future<Output = ()> + Unpin + use<> {
    if !node.is_migrating() {
        return std::future::pending().left_future();
    }
    let mut records = node.watch_migration();
    let refuses = |record: &Option<Arc<Migration>>| record.as_ref().is_some_and(|record| record.refusal().is_some());
    async move { drop(records.wait_for(refuses).await) }.boxed().right_future()
}

/// Starts `work` at once.
fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> impl Future<Output = io::Result<T>> {
    let running = netsy_runtime::spawn_blocking(work);
    async { running.await.map_err(io::Error::other)? }
}
