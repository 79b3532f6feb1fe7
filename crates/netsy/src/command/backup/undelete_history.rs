//! Reads the history of what is to be undeleted, once the bucket has it and Kubernetes has ceased deleting.

use super::undo::UndoArgs;
use super::{progress, subject};
use crate::logs;
use anyhow::ensure;
use netsy_api::etcdserverpb::{RangeRequest, RangeResponse};
use netsy_api::ids::Revision;
use netsy_backup::undo::{Index, Subject};
use netsy_backup::{Moment, Point, Progress, Timeline, now};
use std::time::Duration;
use tokio::time::{Instant, sleep};

const UPLOAD_POLL: Duration = Duration::from_millis(250);
/// Without a delete for this long, the garbage collector is taken to be done.
const QUIET: Duration = Duration::from_secs(3);
/// The same for a terminating namespace, whose controller waits 5 s before it begins.
const TERMINATING_QUIET: Duration = Duration::from_secs(10);
/// An encrypted mark shows only once the Pods are gone, which by default takes 30 s more.
const ENCRYPTED_QUIET: Duration = Duration::from_secs(40);
/// In a large selection, the deletes of normal operation may never pause.
const WAIT_MAX: Duration = Duration::from_secs(30);
const TERMINATING_WAIT_MAX: Duration = Duration::from_secs(600);

pub struct Reader<'a> {
    pub args: &'a UndoArgs,
    pub timeline: &'a Timeline,
    pub subject: &'a Subject,
    pub upload_wait_max: Duration,
    pub progress: &'a Progress,
}

pub struct History {
    pub index: Index,
    /// It has every write that the cluster had made when the read began.
    pub is_current: bool,
}

impl Reader<'_> {
    /// Whether the source is the cluster's own bucket, which will receive its writes.
    pub fn is_live(&self) -> bool {
        !self.timeline.is_backup() && !self.args.allow_other_cluster
    }

    /// Returns whether the source has reached the cluster's present revision.
    pub async fn await_upload(&self) -> anyhow::Result<bool> {
        // The caller may have the right to read only the selected keys.
        let key = self.subject.named_scopes().first().map(|scope| scope.bytes().to_vec()).filter(|key| !key.is_empty());
        let request = RangeRequest { key: key.unwrap_or(vec![0]).into(), count_only: true, ..Default::default() };
        let response: RangeResponse = self.args.connect().await?.call("/etcdserverpb.KV/Range", &request).await?;
        let revision = Revision(response.header.unwrap_or_default().revision);
        self.progress.begin("waiting for the upload");
        let deadline = Instant::now() + self.upload_wait_max;
        loop {
            let is_uploaded = self.timeline.ranges().await?.last().is_some_and(|range| range.last.revision >= revision);
            if is_uploaded || !self.is_live() || Instant::now() >= deadline {
                return Ok(is_uploaded);
            }
            sleep(UPLOAD_POLL).await;
        }
    }

    /// The last change that is part of a deletion by Kubernetes, or may be, and how long nothing must follow it.
    fn last_activity(&self, index: &Index) -> anyhow::Result<Option<(Moment, Duration)>> {
        let deletions = index.deletions(self.subject)?;
        let is_known = |revision: Revision| {
            deletions.iter().any(|own| own.is_inferred && (own.before.revision..=own.last.revision).contains(&revision))
        };
        let mark = index.possible_mark(self.subject)?.filter(|mark| !is_known(mark.revision));
        let mark = mark.map(|mark| (Moment { revision: mark.revision, time: mark.time }, ENCRYPTED_QUIET));
        let known = deletions.iter().filter(|own| own.is_kubernetes);
        let known = known.map(|own| (own.last, if own.terminating.is_empty() { QUIET } else { TERMINATING_QUIET }));
        Ok(known.chain(mark).max_by_key(|(last, quiet)| last.time.0.saturating_add(quiet.as_millis() as i64)))
    }

    /// `is_current` is the result of [`await_upload`](Self::await_upload).
    pub async fn read(&self, since: Option<Point>, mut is_current: bool) -> anyhow::Result<History> {
        let started: Instant = Instant::now();
        let mut seen: Option<(Revision, Instant)> = None;
        loop {
            let read_at = now();
            let read_instant = Instant::now();
            let index = Index::read(self.timeline, since, &|key| self.subject.depends_on(key)).await?;
            let Some((last, quiet)) = self.last_activity(&index)? else { return Ok(History { index, is_current }) };
            let age = Duration::from_millis(read_at.0.saturating_sub(last.time.0).max(0).unsigned_abs());
            // The Primary's clock may be ahead, so the time since this command first saw the change counts too.
            let first_seen = seen.filter(|seen| seen.0 == last.revision).map_or(read_instant, |seen| seen.1);
            let rest = quiet.saturating_sub(age.max(read_instant - first_seen));
            if rest.is_zero() || !is_current || !self.is_live() {
                return Ok(History { index, is_current });
            }
            progress::clear();
            let activity = format!("Kubernetes may still be deleting objects of {}", subject::name(self.subject));
            if self.args.dry_run || (quiet == QUIET && started.elapsed() > WAIT_MAX) {
                logs::on_stderr(&format!("warning: {activity}"));
                return Ok(History { index, is_current });
            }
            ensure!(started.elapsed() < TERMINATING_WAIT_MAX, "{activity}: run the command again when it has ceased");
            if seen.replace((last.revision, first_seen)).is_none() {
                logs::on_stderr(&format!("{activity}: waiting until that has ceased"));
            }
            self.progress.begin("waiting for the deletion to cease");
            sleep(rest.min(TERMINATING_QUIET)).await;
            is_current = self.await_upload().await?;
        }
    }
}
