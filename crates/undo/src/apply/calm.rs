//! Reads the history of what is to be undeleted, and waits for the bucket to have it and for Kubernetes to cease.

use super::cluster::Cluster;
use super::error::Result;
use crate::deletions::loss::Losses;
use crate::deletions::{Deletion, Latest, Revisions, Unrest};
use crate::kubernetes::subject::Subject;
use netsy_api::etcdserverpb::RangeRequest;
use netsy_api::ids::{Revision, UnixMillis};
use netsy_backup::{Point, Timeline, now};
use netsy_runtime::progress::Progress;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Without a point, the deletion must be in the bucket.
const UPLOAD_WAIT_MAX: Duration = Duration::from_secs(30);
/// With a point, later writes only add to the warnings.
const OPTIONAL_UPLOAD_WAIT_MAX: Duration = Duration::from_secs(3);
const UPLOAD_POLL: Duration = Duration::from_millis(250);
/// A deletion in progress can put further disks in danger.
const UNREST_POLL: Duration = Duration::from_secs(3);
/// In a large selection, the deletes of normal operation may never pause.
const WAIT_MAX: Duration = Duration::from_secs(30);
const TERMINATING_WAIT_MAX: Duration = Duration::from_secs(600);

/// What the operator wants to undo.
#[derive(Clone, Copy)]
pub enum UndeleteTarget {
    /// The latest deletion that began at or before `until`, but is no older than the snapshot before `since`.
    Latest {
        since: Option<Point>,
        until: Revision,
    },
    Range(Revisions),
    Point(Point),
}

pub struct DeletionReader<'a> {
    pub timeline: &'a Timeline,
    pub subject: &'a Subject,
    pub progress: &'a Progress,
    /// The source is the cluster's own bucket, which will receive its writes.
    pub is_live: bool,
}

pub struct DeletionHistory {
    pub losses: Losses,
    /// The target's deletions. For a point, those are all of the subject's.
    pub found: Latest,
    /// It has every write that the cluster had made when the read began.
    pub is_current: bool,
    read_at: UnixMillis,
    read_instant: Instant,
}

impl DeletionReader<'_> {
    /// Returns whether the source has reached the cluster's present revision.
    pub async fn await_upload(&self, cluster: &impl Cluster, target: UndeleteTarget) -> Result<bool> {
        // The caller may have the right to read only the selected keys.
        let key = self.subject.named_scopes().first().map(|scope| scope.bytes().to_vec()).filter(|key| !key.is_empty());
        let request = RangeRequest { key: key.unwrap_or(vec![0]).into(), count_only: true, ..Default::default() };
        let revision = Revision(cluster.range(&request).await?.header.unwrap_or_default().revision);

        self.progress.begin("waiting for the upload");
        let wait_max =
            if matches!(target, UndeleteTarget::Point(_)) { OPTIONAL_UPLOAD_WAIT_MAX } else { UPLOAD_WAIT_MAX };
        let deadline = Instant::now() + wait_max;
        loop {
            let is_uploaded = self.timeline.ranges().await?.last().is_some_and(|range| range.last.revision >= revision);
            if is_uploaded || !self.is_live || Instant::now() >= deadline {
                return Ok(is_uploaded);
            }
            sleep(UPLOAD_POLL).await;
        }
    }

    /// `is_current` is the result of [`await_upload`](Self::await_upload).
    pub async fn read(&self, target: UndeleteTarget, is_current: bool) -> netsy_backup::Result<DeletionHistory> {
        let Self { timeline, subject, .. } = *self;
        let read_at = now();
        let read_instant = Instant::now();

        let losses = match target {
            UndeleteTarget::Latest { since, until } => {
                Losses::read_back(timeline, subject, since, |losses| self.has_latest(losses, until, read_at)).await?
            }
            UndeleteTarget::Range(revisions) => {
                let before = Point::Revision(Revision(revisions.first.0 - 1));
                Losses::read(timeline, subject, Some(before)).await?
            }
            UndeleteTarget::Point(point) => Losses::read(timeline, subject, Some(point)).await?,
        };

        let only = |deletions: Vec<Deletion>| Latest { deletions, earlier: None, intact: vec![] };
        let found = match target {
            UndeleteTarget::Latest { until, .. } => losses.latest(subject, until),
            UndeleteTarget::Range(revisions) => only(losses.deletions_in(subject, revisions)),
            UndeleteTarget::Point(_) => only(losses.deletions(subject)),
        };
        Ok(DeletionHistory { losses, found, is_current, read_at, read_instant })
    }

    /// Whether older history can change nothing about the latest deletion.
    fn has_latest(&self, losses: &Losses, until: Revision, read_at: UnixMillis) -> bool {
        let may_have_just_begun = losses.unrest(self.subject, &[]).is_some_and(|mark| age(mark, read_at) < mark.quiet);
        if may_have_just_begun {
            return true;
        }

        let latest = losses.latest(self.subject, until);
        latest.intact.is_empty() && latest.deletions.iter().all(|deletion| losses.has_beginning_of(deletion))
    }
}

fn age(unrest: Unrest, at: UnixMillis) -> Duration {
    Duration::from_millis(at.0.saturating_sub(unrest.at.time.0).max(0).unsigned_abs())
}

/// Whether an undelete should wait for Kubernetes.
pub enum Patience {
    Proceed,
    /// Nothing more must happen for this long.
    Wait(Duration),
    /// The deletes may be those of normal operation, which never cease.
    GiveUp,
    TimedOut,
}

/// Waits, over several reads of the history, until Kubernetes has ceased deleting.
pub struct Calm<'a> {
    reader: &'a DeletionReader<'a>,
    started: Instant,
    /// The last change of the deletion, and when it was first seen.
    seen: Option<(Revision, Instant)>,
    pub has_waited: bool,
}

impl<'a> Calm<'a> {
    pub fn new(reader: &'a DeletionReader<'a>) -> Self {
        Self { reader, started: Instant::now(), seen: None, has_waited: false }
    }

    /// Judges the latest read of the history.
    pub fn judge(&mut self, history: &DeletionHistory) -> Patience {
        let Some(unrest) = history.losses.unrest(self.reader.subject, &history.found.deletions) else {
            return Patience::Proceed;
        };

        // The Primary's clock may be ahead, so the time since the change was first seen counts too.
        let seen = self.seen.filter(|(revision, _)| *revision == unrest.at.revision);
        let first_seen = seen.map_or(history.read_instant, |(_, instant)| instant);
        self.seen = Some((unrest.at.revision, first_seen));

        let quiet_for = age(unrest, history.read_at).max(history.read_instant - first_seen);
        let remaining = unrest.quiet.saturating_sub(quiet_for);
        if remaining.is_zero() || !history.is_current || !self.reader.is_live {
            return Patience::Proceed;
        }

        match self.started.elapsed() {
            waited if unrest.may_never_cease && waited > WAIT_MAX => Patience::GiveUp,
            waited if waited >= TERMINATING_WAIT_MAX => Patience::TimedOut,
            _ => Patience::Wait(remaining),
        }
    }

    /// Returns when the history should be read again.
    pub async fn wait(&mut self, remaining: Duration) {
        self.has_waited = true;
        self.reader.progress.begin("waiting for the deletion to cease");
        sleep(remaining.min(UNREST_POLL)).await;
    }
}
