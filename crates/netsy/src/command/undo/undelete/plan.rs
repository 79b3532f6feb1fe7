//! Makes the plan of an undelete from the bucket and the running cluster.

use crate::command::output::{self, count, text};
use crate::command::progress;
use crate::command::source::{self, subject};
use crate::command::undo::read::LiveCluster;
use crate::command::undo::{UndoArgs, report};
use crate::logs;
use anyhow::{bail, ensure};
use netsy_backup::{Point, State, Timeline, utc};
use netsy_runtime::progress::Progress;
use netsy_undo::{
    Calm, Deletion, DeletionHistory, DeletionReader, Latest, Losses, LostKeys, Past, Patience, Planned, Prepared,
    Protection, Review, Scope, Subject, Undelete, UndeleteTarget, plan_undelete,
};
use std::collections::BTreeSet;
use std::time::Duration;

/// An earlier deletion that ended this shortly before may belong to the same mistake.
const RELATED_MS_MAX: i64 = 15 * 60 * 1000;

/// A plan for the operator to confirm.
pub struct Proposal {
    pub prepared: Prepared,
    pub review: Review,
    pub subject: Subject,
    /// Which deletion was chosen, and what is uncertain about it.
    pub notes: Vec<String>,
}

/// A plan that may still be refused, with its notes.
struct Draft {
    planned: Planned,
    notes: Vec<String>,
}

pub struct Planning<'a> {
    pub args: &'a UndoArgs,
    pub timeline: &'a Timeline,
    pub subject: &'a Subject,
    pub protection: Option<&'a Protection>,
    pub progress: &'a Progress,
}

impl Planning<'_> {
    /// Waits until Kubernetes has ceased deleting, unless a disk is in danger and has not been protected yet. Narrows
    /// `target` to the deletion that it has found, so that a newer one cannot take its place.
    pub async fn propose(&self, target: &mut UndeleteTarget) -> anyhow::Result<Proposal> {
        let reader = &self.reader();
        // In a dry run, `time_to_wait` only warns. Otherwise it fails if the deleting goes on for too long.
        let mut calm = Calm::new(reader);
        loop {
            let is_current = reader.await_upload(&self.args.connect().await?, *target).await?;

            let (draft, wait) = match *target {
                UndeleteTarget::Point(point) => {
                    // A wrong point must be refused before the history is read from there.
                    let earlier = self.state_at(point).await?;

                    // Damage after the point need not keep the keys from coming back.
                    let history = optional(reader.read(*target, is_current).await, "the changes after the point");
                    let wait = history.as_ref().map_or(Ok(None), |history| self.time_to_wait(&mut calm, history))?;
                    (self.draft_point(point, earlier, history.as_ref()).await?, wait)
                }
                UndeleteTarget::Latest { .. } | UndeleteTarget::Range(_) => {
                    let history = reader.read(*target, is_current).await?;
                    if let UndeleteTarget::Latest { until, .. } = target {
                        *until = history.losses.range.last.revision.min(*until);
                    }

                    let wait = self.time_to_wait(&mut calm, &history)?;
                    let Some(draft) = self.draft_deletions(*target, &history).await? else {
                        // While Kubernetes deletes, a deletion may yet appear.
                        let Some(wait) = wait else { return Err(self.no_deletion(*target, &history).await?) };
                        self.wait(&mut calm, wait).await;
                        continue;
                    };
                    (draft, wait)
                }
            };

            // While Kubernetes deletes, a refusal may lapse. But no disk can wait for that.
            let is_disk_in_danger = draft.planned.review.rescue.is_needed(self.protection);
            match wait {
                Some(wait) if !is_disk_in_danger => self.wait(&mut calm, wait).await,
                _ => return self.proposal(draft).await,
            }
        }
    }

    fn reader(&self) -> DeletionReader<'_> {
        let Self { args, timeline, subject, progress, .. } = *self;
        DeletionReader { timeline, subject, progress, is_live: args.is_live(timeline) }
    }

    /// How much longer nothing must happen. `None` if the command can go on.
    fn time_to_wait(&self, calm: &mut Calm<'_>, history: &DeletionHistory) -> anyhow::Result<Option<Duration>> {
        let waits = !self.args.dry_run;
        match calm.judge(history) {
            Patience::Proceed => {}
            Patience::Wait(remaining) if waits => return Ok(Some(remaining)),
            Patience::TimedOut if waits => bail!("{}: run the command again when it has ceased", self.activity()),
            _ => interject(&format!("warning: {}", self.activity())),
        }
        Ok(None)
    }

    async fn wait(&self, calm: &mut Calm<'_>, remaining: Duration) {
        if !calm.has_waited {
            interject(&format!("{}: waiting until that has ceased", self.activity()));
        }
        calm.wait(remaining).await;
    }

    fn activity(&self) -> String {
        format!("Kubernetes may still be deleting objects of {}", subject::name(self.subject))
    }

    async fn state_at(&self, point: Point) -> anyhow::Result<(Past<'_>, State)> {
        let (past, earlier) = Past::at(self.timeline, point, &self.subject.state_prefix()).await?;
        self.check_scopes(&earlier, self.subject.named_scopes()).await?;
        Ok((past, earlier))
    }

    async fn draft_point(
        &self,
        point: Point,
        (past, earlier): (Past<'_>, State),
        history: Option<&DeletionHistory>,
    ) -> anyhow::Result<Draft> {
        let mut planned = self.plan(None, history, earlier, &past).await?;
        self.args.check_source(self.timeline, &planned.plan, Some(point)).await?;

        // To refuse with a better point, look for the start of the deletion, which may precede what was read.
        let marked = &planned.review.being_deleted;
        if !marked.is_empty() {
            let start = |losses: &Losses| losses.first_marking(self.subject, marked, planned.plan.at.revision);
            let has_start = |losses: &Losses| start(losses).is_some_and(|deletion| losses.has_beginning_of(&deletion));
            let losses = Losses::read_back(self.timeline, self.subject, None, has_start).await;
            if let Some(deletion) = optional(losses, "the start of the deletion").as_ref().and_then(start) {
                planned.review.before_deletion = Some(deletion.before.revision);
            }
        }
        Ok(Draft { planned, notes: vec![] })
    }

    /// `None` if a part of the subject has no deletion.
    async fn draft_deletions(
        &self,
        target: UndeleteTarget,
        history: &DeletionHistory,
    ) -> anyhow::Result<Option<Draft>> {
        let DeletionHistory { losses, found, .. } = history;
        let range = losses.range;
        let mut notes = vec![];
        if !history.is_current {
            let behind =
                format!("{} ends at {}, and may lack a part of the deletion", self.timeline.name(), range.last);
            let remedy = "wait for the upload, correct the bucket, or give a point with --to";
            ensure!(!self.reader().is_live, "{behind}: {remedy}");
            notes.push(format!("warning: {behind}"));
        }

        let (Some(lost), []) = (losses.lost_keys(self.subject, &found.deletions), &found.intact[..]) else {
            return Ok(None);
        };
        notes.extend(announcement(target, found, self.subject));
        if lost.before.revision < range.first.revision {
            notes.push(format!("warning: the history is complete only from {}, so keys may be missing", range.first));
        }

        let (past, earlier) = Past::before(self.timeline, losses, &lost, &self.subject.state_prefix()).await?;
        self.check_scopes(&earlier, vec![]).await?;
        let planned = self.plan(Some((&found.deletions, &lost)), Some(history), earlier, &past).await?;
        self.args.check_source(self.timeline, &planned.plan, None).await?;
        Ok(Some(Draft { planned, notes }))
    }

    async fn no_deletion(&self, target: UndeleteTarget, history: &DeletionHistory) -> anyhow::Result<anyhow::Error> {
        let intact = &history.found.intact;
        let wanted = match target {
            UndeleteTarget::Range(revisions) => format!("{} in the revisions {revisions}", subject::name(self.subject)),
            _ => intact.iter().map(|scope| text(scope.bytes())).collect::<Vec<_>>().join(", "),
        };

        let hints = source::unmatched(self.timeline, Point::Latest, intact).await?;
        let hints: String = hints.iter().map(|hint| format!("; {hint}")).collect();
        Ok(anyhow::anyhow!(
            "the history from {} has no deletion of {wanted}{hints}. Keys on leases, Events and what a \
             controller has deleted count only if they are named. `netsy history --deleted` lists the deletions",
            history.losses.range
        ))
    }

    /// Fails unless these scopes and the exclusions all have keys.
    async fn check_scopes(&self, earlier: &State, mut scopes: Vec<Scope>) -> anyhow::Result<()> {
        // A mistyped exclusion would recreate the keys that it was meant to leave.
        scopes.extend(self.subject.selection.excluded.iter().cloned().map(Scope::Prefix));
        scopes.retain(|scope| !earlier.keys.keys().any(|key| scope.contains(key)));
        self.subject.excuse_unused_prefixes(&mut scopes);

        let mistakes = source::unmatched(self.timeline, Point::Revision(earlier.at.revision), &scopes).await?;
        let remedy = "Correct the selection, or choose a point before the deletion";
        ensure!(mistakes.is_empty(), "{}. {remedy}", mistakes.join("; "));
        Ok(())
    }

    async fn plan(
        &self,
        deletions: Option<(&[Deletion], &LostKeys)>,
        history: Option<&DeletionHistory>,
        earlier: State,
        past: &Past<'_>,
    ) -> anyhow::Result<Planned> {
        let nothing = Protection::default();
        let protection = self.protection.unwrap_or(&nothing);
        let request = Undelete {
            subject: self.subject,
            deletions,
            losses: history.map(|history| &history.losses),
            is_current: history.is_some_and(|history| history.is_current),
            revived: &protection.revived_containers,
            written: &protection.written,
        };
        plan_undelete(&request, earlier, past, &LiveCluster { args: self.args, progress: self.progress }).await
    }

    async fn proposal(&self, Draft { planned, notes }: Draft) -> anyhow::Result<Proposal> {
        if let Some(refusal) = report::refusal(&planned.plan, &planned.review) {
            bail!("{refusal}");
        }

        let (prepared, review) = self.args.prepare(planned).await?;
        Ok(Proposal { prepared, review, subject: self.subject.clone(), notes })
    }
}

fn optional<T>(read: netsy_backup::Result<T>, what: &str) -> Option<T> {
    read.inspect_err(|error| interject(&format!("warning: {what} cannot be checked: {error:#}"))).ok()
}

/// Prints a line while progress is shown.
fn interject(line: &str) {
    progress::clear();
    logs::on_stderr(line);
}

fn announcement(target: UndeleteTarget, latest: &Latest, subject: &Subject) -> Vec<String> {
    let Some(first) = latest.deletions.iter().min_by_key(|deletion| deletion.before.revision) else { return vec![] };
    let which = if matches!(target, UndeleteTarget::Range(_)) { "The deletion" } else { "The latest deletion" };
    let ranges: BTreeSet<String> = latest.deletions.iter().map(|deletion| deletion.revisions.to_string()).collect();
    let by = output::cause(&first.writer, None).map(|cause| format!(", {cause}")).unwrap_or_default();

    let mut lines = vec![format!(
        "{which} in {} ({}) began at {}{by}.",
        subject::name(subject),
        Vec::from_iter(ranges).join(", "),
        utc(first.before.time)
    )];
    if latest.deletions.iter().any(|deletion| deletion.is_inferred) {
        lines.push("Kubernetes has encrypted the values, so that was inferred from the order of the changes.".into());
    }

    let last = latest.deletions.iter().map(|deletion| deletion.revisions.last).fold(first.revisions.last, Ord::max);
    if let Some(earlier) = &latest.earlier
        && first.before.time.0 - earlier.last.time.0 < RELATED_MS_MAX
    {
        lines.push(format!(
            "An earlier deletion of {} ended at {}. To undo it too, pass --range {}..{last}.",
            count(earlier.count, "key"),
            utc(earlier.last.time),
            earlier.revisions.first.min(first.revisions.first)
        ));
    }
    lines
}
