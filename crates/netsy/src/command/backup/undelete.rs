//! `netsy undelete`.

use super::output::{self, count, text};
use super::revert_write::{IfOutdated, Outdated, Written};
use super::undelete_history::{History, Reader};
use super::undo::{Prepared, UndoArgs};
use super::{point, progress, revert_read, source, subject, undelete_check, undelete_claims, undo_report};
use crate::command::terminal::say;
use crate::logs;
use anyhow::{Context, bail, ensure};
use clap::Args;
use netsy_backup::undo::{Deletion, Index, Layout, Plan, Review, Scope, Skip, Subject, Undeleter};
use netsy_backup::{Point, Progress, State, Timeline, Values, utc};
use std::collections::BTreeSet;
use std::ffi::OsString;
use std::time::Duration;

/// Without a point, the latest deletion must be in the bucket.
const UPLOAD_WAIT_MAX: Duration = Duration::from_secs(30);
/// With a point, later writes only add to the warnings.
const OPTIONAL_UPLOAD_WAIT_MAX: Duration = Duration::from_secs(3);
/// Whatever keeps taking the plan's keys must be stopped.
const PLANS_MAX: usize = 3;
/// An earlier deletion that ended this shortly before may belong to the same mistake.
const RELATED_MS_MAX: i64 = 15 * 60 * 1000;

#[derive(Args)]
pub struct UndeleteArgs {
    /// Keys to recreate, exactly as stored, or Kubernetes objects like deployment/web.
    #[arg(value_name = "KEY", required_unless_present_any = ["prefix", "namespace", "crd"])]
    names: Vec<OsString>,
    /// Recreate the keys that start with this. Can be repeated.
    #[arg(long)]
    prefix: Vec<OsString>,
    /// Recreate this CustomResourceDefinition, such as dbs.example.com, and its objects. Can be repeated.
    #[arg(long, value_name = "NAME")]
    crd: Vec<String>,
    /// A revision, a time like 08:50 or 2027-01-05T10:00Z, or "15m ago". Defaults to just before the latest deletion.
    #[arg(long, visible_alias = "at", value_name = "POINT", value_parser = point::parse)]
    to: Option<Point>,
    /// Look for the latest deletion only from the last snapshot before this point, which is faster.
    #[arg(long, value_name = "POINT", value_parser = point::parse_past, conflicts_with = "to")]
    since: Option<Point>,
    #[command(flatten)]
    undo: UndoArgs,
}

pub fn run(args: &UndeleteArgs) -> anyhow::Result<()> {
    let mut claims = BTreeSet::new();
    for plans_left in (0..PLANS_MAX).rev() {
        let Some(key) = plan_and_write(args, &mut claims)? else { break };
        let outdated = format!("nothing was written, because {} changed after the plan was made", text(&key));
        ensure!(plans_left > 0, "{outdated}: stop whatever writes the selected keys, and run the command again");
        logs::on_stderr(&format!("{outdated}: planning again"));
    }
    Ok(())
}

/// Returns a key that has outdated the plan, if one has. `claims` are the PersistentVolumeClaims of the earlier plans.
fn plan_and_write(args: &UndeleteArgs, claims: &mut BTreeSet<Box<[u8]>>) -> anyhow::Result<Option<Box<[u8]>>> {
    let selection = args.undo.selection(&args.names, &args.prefix)?;
    let source = args.undo.source.find()?;
    let (prepared, review, named) = progress::run(async |progress| {
        let mut timeline = source.open(progress).await?;
        // The cluster's revision shows whether the bucket is stale.
        timeline.allow_stale();
        args.undo.check_identity(&timeline).await?;
        let mut subject = args.undo.subject.resolve(&timeline, selection).await?;
        subject.crds.extend(args.crd.iter().cloned());
        let planning = Planning { args: &args.undo, timeline: &timeline, subject: &subject, progress };
        let (plan, values, review) = match args.to {
            Some(point) => planning.at_point(point).await?,
            None => planning.before_latest_deletion(args.since).await?,
        };
        if let Some(refusal) = undo_report::refusal(&plan, &review) {
            bail!("{refusal}");
        }
        let (prepared, hazards) = args.undo.prepare(plan, values, &subject.layout, progress).await?;
        progress::warn_of_damage(&timeline);
        Ok((prepared, Review { hazards, ..review }, subject.selection.scopes.clone()))
    })?;
    let plan = &prepared.plan;
    if let Some(key) = review.existing.iter().find(|key| claims.contains(*key)) {
        bail!(
            "nothing was written, because a new claim has replaced {}: stop whatever creates it, delete it, and run the \
             command again with --to {}",
            text(key),
            plan.at.revision
        );
    }
    let layout = Layout::new(&args.undo.subject.etcd_prefix);
    let is_claim = |key: &[u8]| layout.resource(key) == "persistentvolumeclaims";
    claims.extend(plan.steps.iter().map(|step| step.key.clone()).filter(|key| is_claim(key)));
    let mut lines = format!("Undeleting from {}:\n{}", plan.at, undo_report::describe(plan));
    for key in &review.existing {
        lines += &format!("  leave   {} (it exists again)\n", text(key));
    }
    if review.transient > 0 {
        lines += &format!("  skip    {} ({})\n", count(review.transient, "key"), undo_report::TRANSIENT);
    }
    say(&format!("{lines}{} to undelete.\n", count(plan.steps.len(), "key")))?;
    undo_report::warn(&prepared, &review);
    for key in review.existing.iter().filter(|key| is_claim(key)) {
        logs::on_stderr(&format!("warning: {} exists again, and may be a new claim without the old volume", text(key)));
    }
    let is_named = |key: &[u8]| named.iter().any(|scope| matches!(scope, Scope::Key(named) if named[..] == *key));
    let applied = args.undo.apply(&prepared, IfOutdated::WriteNothing);
    if let Some(Outdated(index)) = applied.as_ref().err().and_then(|error| error.downcast_ref()) {
        return Ok(Some(plan.steps[*index].key.clone()));
    }

    // Both checks report their findings, because an endangered disk is the more urgent one.
    let objects_checked = match applied? {
        Some(written) => check(&args.undo, &prepared, &written, &review, is_named),
        None => Ok(()),
    };
    check_claims(&args.undo, &review, &layout, plan)?;
    objects_checked?;

    match plan.skipped.iter().find(|(step, skip)| matches!(skip, Skip::AddressTaken { .. }) && is_named(&step.key)) {
        Some((step, _)) => bail!("{} cannot be undeleted while another Service has its address", text(&step.key)),
        None => Ok(None),
    }
}

fn check(
    args: &UndoArgs,
    prepared: &Prepared,
    written: &[Written],
    review: &Review,
    is_named: impl Fn(&[u8]) -> bool,
) -> anyhow::Result<()> {
    let mut problems = progress::run(async |progress| {
        undelete_check::problems(&args.connect().await?, prepared, written, review, progress).await
    })
    .context("the plan was written, but it is not known whether the objects have stayed")?;

    // The operator who names a key wants that very object.
    for problem in &mut problems {
        problem.is_derived &= !is_named(problem.key);
    }

    let plan = &prepared.plan;
    let is_planned = |key: &[u8]| plan.steps.binary_search_by(|step| step.key[..].cmp(key)).is_ok();
    let back = plan.steps.len() - problems.iter().filter(|problem| is_planned(problem.key)).count();
    say(&format!("Undeleted {}.\n", count(back, "key")))?;
    for problem in &problems {
        let verdict = if problem.is_derived { "left to its controller" } else { "not undeleted" };
        logs::on_stderr(&format!("{verdict}: {}: {}", text(problem.key), problem.reason));
    }

    let failed = problems.iter().filter(|problem| !problem.is_derived).count();
    ensure!(
        failed == 0,
        "{} not undeleted: stop whatever writes or deletes them, remove any replacements, and run the command again with \
         --to {}",
        count(failed, "key"),
        plan.at.revision
    );
    Ok(())
}

/// Fails if a selected claim is terminating, or lacks its volume.
fn check_claims(args: &UndoArgs, review: &Review, layout: &Layout, plan: &Plan) -> anyhow::Result<()> {
    if args.dry_run || review.claims.is_empty() {
        return Ok(());
    }

    let problems = progress::run(async |progress| {
        progress.begin("checking the claims' volumes");
        undelete_claims::problems(&args.connect().await?, &review.claims, layout, plan.at.revision).await
    })
    .context("the plan was written, but it is not known whether the claims have their volumes")?;

    for problem in &problems {
        logs::on_stderr(problem);
    }
    ensure!(problems.is_empty(), "the data of {} is lost or in danger: see above", count(problems.len(), "claim"));
    Ok(())
}

struct Planning<'a> {
    args: &'a UndoArgs,
    timeline: &'a Timeline,
    subject: &'a Subject,
    progress: &'a Progress,
}

impl<'a> Planning<'a> {
    fn reader(&self, upload_wait_max: Duration) -> Reader<'a> {
        let Self { args, timeline, subject, progress } = *self;
        Reader { args, timeline, subject, upload_wait_max, progress }
    }

    async fn at_point(&self, point: Point) -> anyhow::Result<(Plan, Values, Review)> {
        let timeline = self.timeline;
        let subject = self.subject;
        let reader = self.reader(OPTIONAL_UPLOAD_WAIT_MAX);
        let is_current = reader.await_upload().await?;
        let earlier = timeline.state(point, &subject.state_prefix()).await?;
        self.check_scopes(&earlier, subject.named_scopes()).await?;
        let history = reader.read(Some(Point::Revision(earlier.at.revision)), is_current).await;
        let history = optional(history, "the changes after the point")?;
        let (mut plan, undeleter) = self.compare(earlier, history.as_ref(), None, Some(point)).await?;
        let values = plan.values(timeline).await?;
        let mut review = undeleter.finish(&mut plan, &values)?;
        if let Some(history) = &history {
            history.index.review_point(subject, &plan, &values, &mut review)?;
        }
        // To refuse with a better point, look for the start of a deletion that began before the history that was read.
        let first = history.as_ref().map(|history| history.index.range.first.revision);
        let is_explained = first.zip(review.before_deletion).is_some_and(|(first, before)| before >= first);
        if !review.being_deleted.is_empty() && !is_explained {
            let index = Index::read(timeline, None, &|key| subject.depends_on(key)).await;
            if let Some(index) = optional(index.map_err(Into::into), "the start of the deletion")? {
                index.review_point(subject, &plan, &values, &mut review)?;
            }
        }
        self.review_dependents(&plan, &mut review).await?;
        Ok((plan, values, review))
    }

    async fn before_latest_deletion(&self, since: Option<Point>) -> anyhow::Result<(Plan, Values, Review)> {
        let name = self.timeline.name();
        let reader = self.reader(UPLOAD_WAIT_MAX);
        let history = reader.read(since, reader.await_upload().await?).await?;
        let range = history.index.range;
        if !history.is_current {
            let behind = format!("{name} ends at {}, and may lack the cluster's latest deletion", range.last);
            ensure!(!reader.is_live(), "{behind}: wait for the upload, correct the bucket, or give a point with --to");
            logs::on_stderr(&format!("warning: {behind}"));
        }
        let latest = history.index.latest_deletion(self.subject)?;
        let (Some(deletion), []) = (latest.deletion, &latest.intact[..]) else {
            let names: Vec<String> = latest.intact.iter().map(|scope| text(scope.bytes())).collect();
            let hints = source::unmatched(self.timeline, Point::Latest, &latest.intact).await?;
            bail!(
                "the history from {range} has no deletion of {}{}. Keys on leases, Events and a controller's Pods count only \
                 if they are named. `netsy history --deleted` lists the deletions",
                names.join(", "),
                hints.iter().map(|hint| format!("; {hint}")).collect::<String>()
            );
        };
        let earlier = history.index.state_before(&deletion, self.progress)?;
        self.check_scopes(&earlier, vec![]).await?;
        announce(&deletion, latest.earlier.as_ref(), self.subject);
        if deletion.before.revision < range.first.revision {
            logs::on_stderr(&format!(
                "warning: the history is complete only from {}, so keys may be missing",
                range.first
            ));
        }
        let (mut plan, undeleter) = self.compare(earlier, Some(&history), Some(&deletion), None).await?;
        let values = history.index.values_of(&plan)?;
        let mut review = undeleter.finish(&mut plan, &values)?;
        self.review_dependents(&plan, &mut review).await?;
        Ok((plan, values, review))
    }

    /// Fails unless these scopes and the exclusions all have keys.
    async fn check_scopes(&self, earlier: &State, mut scopes: Vec<Scope>) -> anyhow::Result<()> {
        // A mistyped exclusion would recreate the keys that it was meant to leave.
        scopes.extend(self.subject.selection.excluded.iter().cloned().map(Scope::Prefix));
        scopes.retain(|scope| !earlier.keys.keys().any(|key| scope.contains(key)));
        let mistakes = source::unmatched(self.timeline, Point::Revision(earlier.at.revision), &scopes).await?;
        ensure!(
            mistakes.is_empty(),
            "{}. Correct the selection, or choose a point before the deletion",
            mistakes.join("; ")
        );
        Ok(())
    }

    async fn compare(
        &self,
        mut earlier: State,
        history: Option<&History>,
        only: Option<&Deletion>,
        requested: Option<Point>,
    ) -> anyhow::Result<(Plan, Undeleter<'a>)> {
        let (mut undeleter, read) = Undeleter::new(self.subject, &mut earlier, only);
        if let Some(history) = history.filter(|history| history.is_current) {
            for deletion in history.index.deletions(self.subject)? {
                undeleter.expect_terminating(&deletion);
            }
        }

        let node = self.args.connect().await?;
        let observe = |current: &_| {
            undeleter.observe(current);
            true
        };
        let mut plan = revert_read::plan(&node, &read, earlier, observe, self.progress).await?;
        self.args.check_source(self.timeline, &node, &plan, requested).await?;
        undeleter.narrow(&mut plan);
        Ok((plan, undeleter))
    }

    /// The other objects are read only from the plan's point on, because their whole history may be far larger.
    async fn review_dependents(&self, plan: &Plan, review: &mut Review) -> anyhow::Result<()> {
        if review.uids.is_empty() {
            return Ok(());
        }
        let since = Some(Point::Revision(plan.at.revision));
        let index = Index::read(self.timeline, since, &|key| self.subject.may_own(key)).await;
        if let Some(index) = optional(index.map_err(Into::into), "the objects that the plan's objects owned")? {
            index.review_dependents(self.subject, plan, review)?;
        }
        Ok(())
    }
}

/// Damage after the point need not keep the keys from coming back.
fn optional<T>(read: anyhow::Result<T>, what: &str) -> anyhow::Result<Option<T>> {
    match read {
        Err(error) if error.is::<netsy_backup::Error>() => {
            progress::clear();
            logs::on_stderr(&format!("warning: {what} cannot be checked: {error:#}"));
            Ok(None)
        }
        read => read.map(Some),
    }
}

fn announce(deletion: &Deletion, earlier: Option<&Deletion>, subject: &Subject) {
    progress::clear();
    let by = output::cause(&deletion.writer, None).map(|cause| format!(", {cause}")).unwrap_or_default();
    logs::on_stderr(&format!(
        "The latest deletion in {} began at {}{by}.",
        subject::name(subject),
        utc(deletion.before.time)
    ));
    if deletion.is_inferred {
        logs::on_stderr("Kubernetes has encrypted the values, so that was inferred from the order of the changes.");
    }
    if let Some(earlier) = earlier.filter(|earlier| deletion.before.time.0 - earlier.last.time.0 < RELATED_MS_MAX) {
        logs::on_stderr(&format!(
            "An earlier deletion of {} ended at {}. To undo it too, pass --to {}.",
            count(earlier.count, "key"),
            utc(earlier.last.time),
            earlier.before.revision
        ));
    }
}
