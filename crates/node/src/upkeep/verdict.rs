//! The one verdict on whether a new node with this configuration could restore the cluster now. Every statement about
//! that, in the log, the status and the metrics, comes from [`Evidence::judge`].

use crate::telemetry::conditions::{Found, Kind, Occurrence, messages};
use netsy_api::ids::NodeId;
use netsy_bucket::verify::unwrap_check::KeyFaults;
use netsy_protocol::manifest::Manifest;
use netsy_protocol::quorum::QuorumRule;
use std::path::Path;
use std::time::Duration;

/// Checks are a minute apart, and one may read for two more.
const AGE_MAX: Duration = Duration::from_secs(600);
/// Uploads have stalled when an entry is this much older than the age at which its chunk was due.
const UPLOAD_DELAY_MAX: Duration = Duration::from_secs(10);

/// The verdict in one word, from the best to the worst.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum RestoreState {
    /// The latest checks passed, and uploads keep up.
    Restorable,
    /// The first check has not ended, or the latest one got no result.
    #[default]
    Unknown,
    /// Uploads have stalled, so a restore would lack recent writes.
    Behind,
    /// No check has had a result for too long.
    Stale,
    /// A check found something that would make a restore or a restart fail.
    Unrestorable,
}

impl RestoreState {
    /// Every state.
    pub const ALL: [Self; 5] = [Self::Restorable, Self::Unknown, Self::Behind, Self::Stale, Self::Unrestorable];

    /// Its name in the status and the metrics.
    pub fn name(self) -> &'static str {
        match self {
            Self::Restorable => "restorable",
            Self::Unknown => "unknown",
            Self::Behind => "behind",
            Self::Stale => "stale",
            Self::Unrestorable => "unrestorable",
        }
    }

    /// Whether the disks may hold the only usable copy of a write.
    pub(crate) fn needs_disks(self) -> bool {
        self > Self::Unknown
    }
}

/// The verdict.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Restorability {
    /// The worst that applies.
    pub state: RestoreState,
    /// A sentence for each problem. A failing spare wrapping key is one, although the bucket is restorable.
    pub problems: Vec<String>,
    /// The age of the oldest check that it rests on; `None` until each has had a result.
    pub age: Option<Duration>,
}

impl Restorability {
    /// Adds a replica's verdict on its own keys to the Primary's.
    pub(crate) fn with_own(mut self, own: Self) -> Self {
        if own.state.needs_disks() {
            self.state = self.state.max(own.state);
        }
        self.problems.extend(own.problems);
        self
    }
}

/// What the checks last found.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Evidence<'a> {
    /// The node that found it.
    pub(crate) node: &'a str,
    pub(crate) damage: Option<&'a str>,
    /// What is wrong with the manifest or a registration.
    pub(crate) control: Option<&'a str>,
    /// `control` explains a move to another bucket (R31).
    pub(crate) is_moving: bool,
    pub(crate) conditions_ignored: Option<&'a str>,
    pub(crate) keys: Option<&'a KeyFaults>,
    /// The age of the oldest result; `None` while one is lacking.
    pub(crate) age: Option<Duration>,
    /// How long this node has been the Primary.
    pub(crate) in_office: Duration,
    /// The latest check of the objects got no result.
    pub(crate) is_inconclusive: bool,
    /// How long the oldest entry that is not uploaded has been due.
    pub(crate) upload_delay: Duration,
}

impl Evidence<'_> {
    /// What would make a restore or a restart fail.
    pub(crate) fn obstacles(&self) -> Found {
        let mut found = vec![];
        if let Some(damage) = self.damage {
            let message = format!("the bucket is damaged and not repaired yet, so keep all data directories: {damage}");
            found.push((Kind::BucketDamaged, Occurrence::new("bucket", message)));
        }

        match self.control {
            Some(control) if self.is_moving => {
                let message = format!("node {} uses no bucket, so keep all data directories: {control}", self.node);
                found.push((Kind::BucketMoved, Occurrence::new("bucket", message)));
            }
            Some(control) => {
                let message =
                    format!("a node may be unable to start from the bucket, so keep all data directories: {control}");
                found.push((Kind::BucketMetadataDamaged, Occurrence::new("bucket", message)));
            }
            None => {}
        }

        if let Some(occurrence) = self.conditions_ignored {
            let message = format!(
                "the store ignores write conditions, so no node can restart; keep all data directories: {occurrence}"
            );
            found.push((Kind::BucketIgnoresConditions, Occurrence::new("bucket", message)));
        }

        if let Some(error) = self.keys.and_then(|keys| keys.unusable.as_ref()) {
            let message = format!(
                "node {} could not decrypt the bucket after a restart, so keep all data directories: {}",
                self.node, error.reason
            );
            let blocks_restart_of = NodeId::new(self.node).into_iter().collect();
            found.push((
                Kind::DataKeyUnusable,
                Occurrence { blocks_restart_of, ..Occurrence::new("wrapping keys", message) },
            ));
        }

        found
    }

    /// The obstacles, and the problems that a restore would survive.
    pub(crate) fn problems(&self) -> Found {
        let mut found = self.obstacles();
        if self.is_stale() {
            let message = format!(
                "the bucket could not be checked for over {} minutes, so keep all data directories: see \
                 bucket_check_failed in the Primary's log",
                AGE_MAX.as_secs() / 60
            );
            found.push((Kind::BucketUnchecked, Occurrence::new("bucket", message)));
        }

        if self.is_behind() {
            let message = format!(
                "uploads are over {UPLOAD_DELAY_MAX:?} late, so recent writes are only on the nodes' disks: see the \
                 Primary's log"
            );
            found.push((Kind::UploadsLate, Occurrence::new("bucket", message)));
        }

        if let Some(keys) = self.keys.filter(|keys| keys.unusable.is_none()) {
            for failure in &keys.failing {
                // A failure begins with its key's name. The error after it may differ between checks.
                let key = failure.split(" fails: ").next().unwrap_or_default();
                let message = format!("on node {}, {failure}", self.node);
                found.push((Kind::WrappingKeyFailing, Occurrence::new(key, message)));
            }
        }

        found
    }

    pub(crate) fn judge(&self) -> Restorability {
        let state = if !self.obstacles().is_empty() {
            RestoreState::Unrestorable
        } else if self.is_stale() {
            RestoreState::Stale
        } else if self.is_behind() {
            RestoreState::Behind
        } else if self.age.is_none() || self.is_inconclusive {
            RestoreState::Unknown
        } else {
            RestoreState::Restorable
        };
        Restorability { state, problems: messages(self.problems()), age: self.age }
    }

    fn is_stale(&self) -> bool {
        self.age.unwrap_or(self.in_office) > AGE_MAX
    }

    fn is_behind(&self) -> bool {
        self.upload_delay > UPLOAD_DELAY_MAX
    }
}

/// Whether the store that is described as `store` is a directory inside `data_dir`.
pub(crate) fn is_inside(store: &str, data_dir: &Path) -> bool {
    let Some(store) = store.strip_prefix("file://") else { return false };
    std::path::absolute(data_dir).is_ok_and(|data_dir| Path::new(store).starts_with(data_dir))
}

/// One line on what an acknowledged write survives.
pub(crate) fn durability(
    manifest: &Manifest,
    bucket: &str,
    data_dir: &Path,
    chunk_age: Duration,
    state: RestoreState,
    is_primary: bool,
) -> String {
    // A cluster that was stopped has no voters, but its Primary becomes one at once.
    let voters = manifest.voters.len().max(1);
    let (acknowledged, guarantee) = match QuorumRule::new(voters, manifest.quorum, manifest.copies_min).commit {
        None => (format!("it is in {bucket}"), ": it survives the loss of this node and its disk".to_owned()),
        Some(1) => (
            "it is synced to this node's disk".to_owned(),
            format!(
                ", and is in {bucket} within {chunk_age:?}: it survives a crash or power loss, but losing the disk loses \
                 the most recent writes"
            ),
        ),
        Some(copies) => (
            format!("{copies} of {voters} nodes have synced it to their disks"),
            format!(", and is in {bucket} within {chunk_age:?}"),
        ),
    };

    if state.needs_disks() {
        let state = state.name();
        format!("a write is acknowledged once {acknowledged}, but the bucket is {state}: keep all data directories")
    } else if is_inside(bucket, data_dir) {
        format!(
            "a write is acknowledged once {acknowledged}: it survives a crash or power loss, but the store is inside the \
             data directory, so losing that directory loses every key"
        )
    } else {
        let caveat = match state {
            RestoreState::Unknown if is_primary => "; the bucket has not been checked yet",
            RestoreState::Unknown => "; only the Primary checks the bucket",
            _ => "",
        };
        format!("a write is acknowledged once {acknowledged}{guarantee}{caveat}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use netsy_objects::BucketError;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn every_combination_of_faults_is_reported_and_only_none_is_an_all_clear() {
        let dead = KeyFaults {
            unusable: Some(BucketError::refused("unwrap", "k", "disabled").of_wrapping_key()),
            failing: vec![],
        };
        for faults in 0..1_u32 << 7 {
            let has = |bit: u32| (faults >> bit) & 1 == 1;
            let verdict = Evidence {
                damage: has(0).then_some("a"),
                control: has(1).then_some("b"),
                conditions_ignored: has(2).then_some("c"),
                keys: has(3).then_some(&dead),
                age: Some(if has(4) { AGE_MAX + SECOND } else { AGE_MAX }),
                upload_delay: if has(5) { UPLOAD_DELAY_MAX + SECOND } else { UPLOAD_DELAY_MAX },
                is_inconclusive: has(6),
                ..Evidence::default()
            }
            .judge();
            let problems = (0..6).filter(|bit| has(*bit)).count();
            assert_eq!(verdict.state == RestoreState::Restorable, faults == 0, "{verdict:?}");
            assert_eq!(verdict.state == RestoreState::Unrestorable, (0..4).any(has), "{verdict:?}");
            assert_eq!((verdict.problems.len(), verdict.state.needs_disks()), (problems, problems > 0), "{verdict:?}");
        }
    }

    #[test]
    fn each_failing_wrapping_key_is_a_condition_whose_subject_omits_the_error() {
        let failing = ["a", "b"].map(|name| format!("wrapping key {name} fails: request 7 was denied"));
        let keys = KeyFaults { unusable: None, failing: failing.to_vec() };
        let found = Evidence { keys: Some(&keys), ..Evidence::default() }.problems();

        let subjects: Vec<_> = found.iter().map(|(kind, occurrence)| (*kind, occurrence.subject.as_str())).collect();
        assert_eq!(subjects, ["wrapping key a", "wrapping key b"].map(|key| (Kind::WrappingKeyFailing, key)));
    }

    #[test]
    fn only_a_store_in_the_data_directory_is_lost_with_it() {
        let stores = ["file:///data/n1/store", "file:///data/n1-bucket", "s3://data/n1/store"];
        assert_eq!(stores.map(|store| is_inside(store, Path::new("/data/n1"))), [true, false, false]);
    }

    #[test]
    fn a_primary_that_never_finishes_a_check_becomes_stale() {
        let state = |in_office| Evidence { in_office, ..Evidence::default() }.judge().state;
        assert_eq!((state(SECOND), state(AGE_MAX + SECOND)), (RestoreState::Unknown, RestoreState::Stale));
    }

    #[test]
    fn a_replica_can_only_worsen_the_verdict_of_the_primary() {
        let of = |state| Restorability { state, ..Restorability::default() };
        for state in RestoreState::ALL {
            assert_eq!(of(state).with_own(of(RestoreState::Unknown)).state, state);
            assert_eq!(of(state).with_own(of(RestoreState::Unrestorable)).state, RestoreState::Unrestorable);
        }
    }
}
