//! The operator's requests: status, follow, cutover, its dry run, and abort.

use super::error::{MigrationError, refuse};
use super::follower::transition;
use super::warnings::warnings;
use super::{Requested, preflight};
use crate::Service;
use crate::body::Body;
use crate::context::RequestContext;
use crate::deadline::until;
use crate::errors::{status, timed_out};
use crate::operator::{change_is_late, declined};
use crate::status::Status;
use netsy_api::ids::Term;
use netsy_api::operator::migrate_request::Action;
use netsy_api::operator::{CheckCutoverRequest, CutoverCheck, MigrateRequest, MigrationView};
use netsy_api::record::Migration;
use netsy_api::record::migration::State;
use netsy_mvcc::mirror::Step;
use netsy_node::{Node, Unavailable};
use std::sync::Arc;
use std::sync::atomic::Ordering;

const URLS_MAX: usize = 32;
const NOT_FOLLOWING: &str = "this cluster does not follow etcd: run `netsy migrate follow` first";

impl Service {
    /// The migration as this node sees it. Only the Primary knows etcd's revision, the step and the problem.
    pub fn migration_view(&self) -> MigrationView {
        let node = &self.node;
        let shared = &self.migrator;
        // Read first: once it is false, the record and the failure show the outcome.
        let cutover_running = shared.cutover.borrow().as_ref().is_some_and(|running| !running.is_dry_run);
        let Some(migration) = node.migration() else { return MigrationView::default() };
        let status = node.status();
        let (step, step_bytes) = shared.progress.current();
        MigrationView {
            migration: Some(Migration::clone(&migration)),
            revision: node.revision().0,
            etcd_revision: shared.etcd.lock().as_ref().map_or(0, |etcd| etcd.last_revision.load(Ordering::Relaxed)),
            keys: status.keys,
            leases: status.leases,
            users: node.auth().user_names().count() as u64,
            step: step.to_owned(),
            step_bytes,
            problem: shared.problems.lock().values().next().cloned().unwrap_or_default(),
            cutover_running,
            fence_may_remain: migration.is_pending() && migration.attempts > shared.lifted.load(Ordering::Relaxed),
            cutover_failure: shared.cutover_failure.lock().clone(),
        }
    }
}

pub(crate) async fn view(service: &Service, cx: &RequestContext) -> Result<Body, Status> {
    // A deposed Primary would report a cutover as failed that its successor has completed.
    until(cx.deadline, timed_out, service.node.read_index()).await?.map_err(status)?;
    let mut view = service.migration_view();
    if let Some(record) = view.migration.clone().filter(|record| !record.is_pending()) {
        let check = Box::pin(service.migrator.fence.check(&record));
        let fence = until(cx.deadline, timed_out, check).await.ok().flatten();
        view.etcd_revision = fence.map_or(0, |fence| fence.revision);
        view.problem = fence.map(|fence| fence.problem(record.final_revision)).unwrap_or_default();
    }
    Ok(Body::of(&view))
}

/// Reports the state of the latest dry run of a cutover. With `request.start`, it first requests a new one, which runs
/// in the background.
pub(crate) async fn check_cutover(
    service: &Service,
    cx: &RequestContext,
    request: CheckCutoverRequest,
) -> Result<Body, Status> {
    let node = &service.node;
    let shared = &service.migrator;
    if node.leadership().is_none() {
        return Err(status(Unavailable::NotPrimary.into()));
    }
    let record = node.migration().filter(|record| record.is_pending()).ok_or_else(|| declined(NOT_FOLLOWING))?;

    let mut check = CutoverCheck::default();
    if request.wants_warnings {
        check.warnings = until(cx.deadline, timed_out, warnings(node, &record)).await?;
    }
    if let Some(options) = request.start {
        request_cutover(service, &record, Requested { options, is_dry_run: true }).map_err(declined)?;
    }

    // Read first: once it is false, the outcome is there.
    check.running = shared.cutover.borrow().as_ref().is_some_and(|running| running.is_dry_run);
    let outcome = shared.dry_run.lock();
    check.passed = matches!(*outcome, Some(Ok(())));
    if let Some(Err(why)) = &*outcome {
        check.failure = why.to_string();
    }
    Ok(Body::of(&check))
}

/// Follows etcd, requests a cutover, or aborts, and returns the migration's view. The copy and the cutover run in the
/// background, so success does not mean that they have completed.
pub(crate) async fn migrate(service: &Service, cx: &RequestContext, request: MigrateRequest) -> Result<Body, Status> {
    let node = &service.node;
    let (term, _) = node.leadership().ok_or_else(|| status(Unavailable::NotPrimary.into()))?;
    let act = async {
        let Some(action) = request.action else { return refuse("the request has no action") };
        match (action, node.migration()) {
            (_, Some(record)) if !record.is_pending() => refuse(format!(
                "this cluster took over from etcd at revision {}: to go back, use `etcdctl snapshot save`",
                record.final_revision
            )),
            (Action::Follow(options), record) => follow(node, term, record, options.endpoints).await,
            (_, None) => refuse(NOT_FOLLOWING),
            (Action::Cutover(options), Some(record)) => {
                request_cutover(service, &record, Requested { options, is_dry_run: false })
            }
            (Action::Abort(_), Some(record)) => {
                let aborted =
                    Migration { reason: "an operator aborted it".to_owned(), ..record.entering(State::Aborted) };
                Ok(node.mirror(term, vec![transition(&record, aborted)]).await?)
            }
        }
    };
    until(cx.deadline, change_is_late, act).await?.map_err(declined)?;
    Ok(Body::of(&service.migration_view()))
}

/// Starts a migration, resumes an aborted one, or changes the URLs of one that runs.
async fn follow(
    node: &Node,
    term: Term,
    from: Option<Arc<Migration>>,
    endpoints: Vec<String>,
) -> Result<(), MigrationError> {
    if !(1..=URLS_MAX).contains(&endpoints.len()) {
        return refuse(format!("--from has {} URLs: name each of etcd's members once", endpoints.len()));
    }

    let to = match &from {
        Some(record) if record.state() == State::Aborted => record.entering(State::Copying),
        Some(record) => Migration::clone(record),
        None => {
            // Before etcd is contacted, so that a cluster in use reports this and nothing else.
            node.mirror(term, vec![Step::CheckEmpty]).await?;
            let mut random = [0; 4];
            netsy_runtime::fill_random(&mut random)
                .or_else(|error| refuse(format!("cannot generate random bytes: {error}")))?;
            let etcd_cluster_id = preflight::cluster_id(node, &endpoints[0]).await?;
            let fence_prefix = u32::from_le_bytes(random);
            Migration { etcd_cluster_id, fence_prefix, ..Migration::default() }.entering(State::Copying)
        }
    };
    let to = Migration { endpoints, ..to };

    // This node and its peers each connect to every URL, because any of them may become Primary.
    preflight::check_everywhere(node, &to).await?;
    Ok(node.mirror(term, vec![Step::Transition { from, to }]).await?)
}

fn request_cutover(service: &Service, record: &Migration, requested: Requested) -> Result<(), MigrationError> {
    if let Some(why) = record.refusal() {
        return refuse(why);
    }
    let url_count = requested.options.metrics_urls.len();
    if url_count > URLS_MAX {
        return refuse(format!("--metrics-from has {url_count} URLs: name each of etcd's members once"));
    }

    let is_new = service.migrator.cutover.send_if_modified(|running| {
        let is_new = running.is_none();
        if is_new {
            if requested.is_dry_run {
                *service.migrator.dry_run.lock() = None;
            } else {
                service.migrator.cutover_failure.lock().clear();
            }
            *running = Some(requested);
        }
        is_new
    });
    if is_new { Ok(()) } else { refuse("a cutover or its dry run is already running: see `netsy migrate status`") }
}
