//! Restores a source as an operator would: first with default flags, and then with each remedy that a refusal names.

use super::cluster::{self, Key};
use super::life::{self, Kind, Life, MINUTES, Source};
use super::rules::{Rule, Violation};
use crate::contract::default_target;
use netsy_api::ids::Revision;
use netsy_backup::contract::{Currency, DataKey, Flags, Refusal, TargetFacts, Users};
use netsy_backup::{DataDirectory, Error, Point, Prepared, RestoreSource, Target};
use netsy_bucket::control::durability::StatedDurability;
use netsy_bucket::control::replication::Replication;
use netsy_etcd_files::EtcdFile;
use netsy_fuzz::Random;
use netsy_runtime::progress::Progress;
use std::fs::File;
use tempfile::TempDir;

/// A restore meets each kind of refusal at most once, but damage can show one object at a time.
const REMEDIES_MAX: usize = 8;

/// The point that the operator wants.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wanted {
    Latest,
    Revision(Revision),
    /// The true time just after this entry.
    AfterMinute(usize),
}

#[derive(Clone, Debug)]
pub struct Attempt {
    pub wanted: Wanted,
    /// Without the point.
    pub flags: Flags,
    /// The target's wrapping keys.
    pub keys: Vec<Key>,
    /// What the target's cluster file states.
    pub stated: Option<Replication>,
}

pub struct Outcome {
    /// The attempt that succeeded.
    pub attempt: Attempt,
    pub target: TempDir,
    /// The revision of the source that the restore says that it has restored.
    pub revision: Revision,
}

impl Attempt {
    pub fn generate(source: &Source, life: &Life, random: &mut Random) -> Vec<Self> {
        let mut wanted = vec![Wanted::Latest];
        if matches!(source.kind, Kind::Bucket | Kind::LeftBucket | Kind::Backup { .. }) {
            wanted.push(Wanted::Revision(life.states[1 + random.below(source.entries as u64) as usize].revision));
            wanted.push(Wanted::AfterMinute(1 + random.below(source.entries as u64) as usize));
        }

        let attempt = |wanted| Self {
            wanted,
            flags: Flags::default(),
            keys: Vec::from_iter(source.keys.first().copied()),
            stated: (random.below(3) == 0).then(|| life::replication(random)),
        };
        wanted.into_iter().map(attempt).collect()
    }

    pub async fn follow_remedies(
        mut self,
        source: &Source,
        life: &Life,
        weakened: Option<Rule>,
    ) -> Result<Outcome, Violation> {
        let mut errors = vec![];
        while errors.len() < REMEDIES_MAX {
            let error = match self.restore(source, life, weakened).await {
                Ok(outcome) => return Ok(outcome),
                Err(error) => error,
            };
            errors.push(error.to_string());
            if !self.apply_remedy(&error, source, life) {
                break;
            }
        }
        Err(Violation { rule: None, details: format!("{self:?} of {:?} has no remedy: {errors:#?}", source.path) })
    }

    /// Returns false if the error has no remedy, or this source gives no cause for it.
    fn apply_remedy(&mut self, error: &Error, source: &Source, life: &Life) -> bool {
        let is_damaged = matches!(source.kind, Kind::Backup { is_damaged: true });
        let is_time = matches!(self.wanted, Wanted::AfterMinute(_));
        match error {
            Error::Refused { refusal: Refusal::Stale { .. }, .. } | Error::Moved { .. } | Error::Stale { .. } => {
                self.flags.allow_stale = true;
            }
            Error::Refused { refusal: Refusal::KeysLeftOut { .. }, .. } => self.keys.push(Key::Offline),
            Error::Refused { refusal: Refusal::NoRoot { users: Users::Later }, .. } => self.flags.earlier_users = true,
            Error::Refused { refusal: Refusal::LaterUsersUnreadable, .. } | Error::Incomplete { .. } if is_damaged => {
                self.flags.allow_incomplete = true;
            }
            Error::AmbiguousTime { after, .. } => self.wanted = Wanted::Revision(*after),

            // Nothing has expired, so an intact source has every revision. A wrong clock can hide a time.
            Error::Unavailable { ranges, .. } if is_damaged || (is_time && life.has_wrong_clock(source.entries)) => {
                let Some(range) = ranges.last() else { return false };
                self.wanted = Wanted::Revision(range.last.revision);
            }
            _ => return false,
        }
        true
    }

    async fn restore(&self, source: &Source, life: &Life, weakened: Option<Rule>) -> netsy_backup::Result<Outcome> {
        let progress = Progress::default();
        let flags = Flags { point: self.point(source, life, weakened), ..self.flags };
        let mut opened = self.open(source, life, &flags).await?;
        if weakened == Some(Rule::Current) {
            opened.facts.currency = Currency::Copy;
        }

        let mut prepared = Prepared::new(&opened, &self.target_facts().await, &flags, &progress).await?;
        let revision = prepared.contents.at.revision;
        let plan = &mut prepared.plan;
        match weakened {
            Some(Rule::AheadOfClients) => plan.revision = revision,
            Some(Rule::ClosedToSamePeople) => plan.users = Users::OfPoint,
            Some(Rule::OpenToSameKeys) => plan.data_key = DataKey::New,
            Some(Rule::AsDurable) => plan.replication = self.stated.unwrap_or(source.replication),
            Some(Rule::Current | Rule::AtRequestedPoint) | None => {}
        }

        let target = tempfile::tempdir_in(life.directory.path())?;
        Target::open(cluster::open(target.path(), &self.keys).await).await?.restore(prepared, &progress).await?;
        Ok(Outcome { attempt: self.clone(), target, revision })
    }

    fn point(&self, source: &Source, life: &Life, weakened: Option<Rule>) -> Point {
        match self.wanted {
            Wanted::Latest => Point::Latest,
            Wanted::Revision(revision) => Point::Revision(revision),
            Wanted::AfterMinute(minute) if weakened == Some(Rule::AtRequestedPoint) => {
                // Trusts every entry's time.
                let times = life.log[..source.entries].iter().map(|(_, entry)| entry.time);
                let last = times.take_while(|time| *time <= life.time_after(minute)).count();
                Point::Revision(life.states[last].revision)
            }
            Wanted::AfterMinute(minute) => Point::Time(life.time_after(minute)),
        }
    }

    async fn open(&self, source: &Source, life: &Life, flags: &Flags) -> netsy_backup::Result<RestoreSource> {
        let progress = Progress::default();
        let snapshot = || EtcdFile::open(File::open(&source.path).unwrap(), "snapshot", true, &progress);
        Ok(match &source.kind {
            Kind::Bucket | Kind::LeftBucket | Kind::Backup { .. } => {
                RestoreSource::bucket(cluster::open_read_only(&source.path, &self.keys).await, flags, &progress).await?
            }
            Kind::DataDirectory { known } => {
                let directory = DataDirectory::open(&source.path)?;
                let mut opened = RestoreSource::data_directory(directory, Some((**known).clone()));
                opened.compare_with(cluster::open_read_only(&life.bucket_path, &self.keys).await, &progress).await?;
                opened
            }
            Kind::SnapshotFile => RestoreSource::snapshot(snapshot()?),
            Kind::RunningMember { has_quorum: true } => {
                RestoreSource::running_member(snapshot()?, Currency::CompleteAt(life.states[MINUTES].revision))
            }
            Kind::RunningMember { has_quorum: false } => {
                RestoreSource::running_member(snapshot()?, Currency::Doubtful("it has no quorum".into()))
            }
        })
    }

    async fn target_facts(&self) -> TargetFacts {
        let mut target = default_target();
        target.wrapping_keys = cluster::settings(&self.keys).stored_names().await;
        if let Some(stated) = self.stated {
            target.replication = stated;
            target.stated =
                StatedDurability { quorum: Some(stated.quorum), copies_min: Some(stated.copies_min as usize) };
        }
        target
    }
}
