//! Conditions: lasting states that an operator must attend to.
//!
//! A check reports all that it finds of one [`Kind`] through [`Conditions::set`], which logs what is new and what has
//! ended. The kinds that follow from the components' state come through [`Conditions::refresh`]. The status, `--check`,
//! `--can-stop` and the gauge `netsy_condition` all read this table.

use super::condition_kinds::{Definition, Origin, WARNING};
use super::rehearsals::{Rehearsals, Step};
use crate::host::clock::unix_millis;
use netsy_api::ids::NodeId;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use tokio::time::Instant;

pub(crate) use super::condition_kinds::Kind;

/// What a check has found.
#[derive(Default)]
pub(crate) struct Occurrence {
    /// The file, node or URL concerned. It tells the conditions of one kind apart.
    pub(crate) subject: String,
    pub(crate) message: String,
    /// Details that only the log may have, because the status needs no credentials.
    pub(crate) private_error: Option<String>,
    pub(crate) blocks_restart_of: Vec<NodeId>,
}

impl Occurrence {
    pub(crate) fn new(subject: impl Into<String>, message: impl Into<String>) -> Self {
        Self { subject: subject.into(), message: message.into(), ..Self::default() }
    }
}

/// Occurrences of several kinds.
pub(crate) type Found = Vec<(Kind, Occurrence)>;

pub(crate) fn messages(found: Found) -> Vec<String> {
    found.into_iter().map(|(_, occurrence)| occurrence.message).collect()
}

/// A condition, as nodes send it to each other and as the status has it.
#[derive(Clone, PartialEq, prost::Message, Serialize, Deserialize)]
pub struct Condition {
    /// The stable name of its kind.
    #[prost(string, tag = "1")]
    pub name: String,
    /// `problem` or `warning`.
    #[prost(string, tag = "2")]
    pub severity: String,
    /// The node that has found it.
    #[prost(string, tag = "3")]
    pub node: String,
    /// The file, node or URL concerned.
    #[prost(string, tag = "4")]
    pub subject: String,
    /// When the node first found it, in Unix milliseconds.
    #[prost(int64, tag = "5")]
    pub since_ms: i64,
    /// What is wrong.
    #[prost(string, tag = "6")]
    pub message: String,
    /// What the operator should do.
    #[prost(string, tag = "7")]
    pub remedy: String,
    /// The nodes that could not rejoin after a restart.
    #[prost(string, repeated, tag = "8")]
    pub blocks_restart_of: Vec<String>,
}

impl Condition {
    /// A severity that this release does not know counts as a problem.
    pub fn is_problem(&self) -> bool {
        self.severity != WARNING
    }

    pub(crate) fn is_of(&self, kind: Kind) -> bool {
        self.name == kind.definition().name
    }

    /// One line for an operator, with the name to look up in docs/reference/conditions.md.
    pub fn sentence(&self) -> String {
        join(&self.message, &self.remedy, &self.name)
    }
}

/// The [sentence](Condition::sentence) of a condition of this `kind`.
pub(crate) fn sentence(kind: Kind, message: &str) -> String {
    let Definition { name, remedy, .. } = kind.definition();
    join(message, remedy, name)
}

fn join(message: &str, remedy: &str, name: &str) -> String {
    format!("{message}; {remedy} ({name})")
}

/// The table at one moment.
#[derive(Default)]
pub(crate) struct Findings {
    pub(crate) conditions: Vec<Condition>,
    /// A sentence for each problem. That includes a few kinds in their grace period.
    pub(crate) problems: Vec<String>,
}

struct Entry {
    condition: Condition,
    found_at: Instant,
    /// False during the grace period of its kind, in which the entry is neither logged nor counted.
    is_raised: bool,
}

/// The entries of one kind, by subject.
type Entries = BTreeMap<String, Entry>;

fn raised(entries: &Entries) -> impl Iterator<Item = &Condition> {
    entries.values().filter(|entry| entry.is_raised).map(|entry| &entry.condition)
}

/// One node's current conditions.
pub(crate) struct Conditions {
    node: NodeId,
    table: Mutex<BTreeMap<Kind, Entries>>,
    /// Held during a refresh, so that older occurrences never replace newer ones.
    refreshing: Mutex<()>,
    pub(crate) rehearsals: Rehearsals,
}

impl Conditions {
    pub(crate) fn new(node: NodeId) -> Self {
        Self { node, table: Mutex::default(), refreshing: Mutex::default(), rehearsals: Rehearsals::default() }
    }

    /// Replaces the conditions of this `kind`. A condition that was found before keeps its start time.
    /// An occurrence is raised and logged only by a call that finds it after its kind's grace period, which may be
    /// zero.
    pub(crate) fn set(&self, kind: Kind, occurrences: impl IntoIterator<Item = Occurrence>) {
        let Definition { name, severity, origin, remedy } = kind.definition();
        let occurrences: BTreeMap<_, _> =
            occurrences.into_iter().map(|occurrence| (occurrence.subject.clone(), occurrence)).collect();

        // Log under the lock, so that the lines are in the order of the changes.
        let mut table = self.table.lock();
        let current = table.entry(kind).or_default();
        let mut previous = std::mem::take(current);

        for (subject, occurrence) in occurrences {
            let earlier = previous.remove(&subject);
            let was_raised = earlier.as_ref().is_some_and(|earlier| earlier.is_raised);
            let found_at = earlier.as_ref().map_or_else(Instant::now, |earlier| earlier.found_at);
            let is_raised = found_at.elapsed() >= kind.grace_period();

            if is_raised && !was_raised {
                // A check's message is logged only here. Any other condition is derived from a component's state, whose
                // details the component logs itself.
                let text = if origin == Origin::Check { occurrence.message.as_str() } else { remedy };
                tracing::warn!(
                    event = "condition_raised",
                    condition = name,
                    subject = subject.as_str(),
                    error = occurrence.private_error.as_deref(),
                    "{}",
                    text
                );
            }

            let condition = Condition {
                name: name.to_owned(),
                severity: severity.to_owned(),
                node: self.node.to_string(),
                subject: subject.clone(),
                since_ms: earlier.map_or_else(|| unix_millis().0, |earlier| earlier.condition.since_ms),
                message: occurrence.message,
                remedy: remedy.to_owned(),
                blocks_restart_of: occurrence.blocks_restart_of.iter().map(NodeId::to_string).collect(),
            };
            current.insert(subject, Entry { condition, found_at, is_raised });
        }

        for ended in raised(&previous) {
            let subject = ended.subject.as_str();
            tracing::info!(event = "condition_cleared", condition = name, subject, "the condition has ended");
        }
    }

    /// Replaces the conditions of every derived kind with those that `derive` finds.
    pub(crate) fn refresh(&self, derive: impl FnOnce() -> Found) {
        let _refreshing = self.refreshing.lock();
        let mut by_kind: BTreeMap<Kind, Vec<Occurrence>> = BTreeMap::new();
        for (kind, occurrence) in derive() {
            by_kind.entry(kind).or_default().push(occurrence);
        }

        for kind in Kind::ALL {
            if kind.definition().origin != Origin::Check {
                self.set(kind, by_kind.remove(&kind).unwrap_or_default());
            }
        }
        debug_assert!(by_kind.is_empty(), "not derived kinds: {:?}", by_kind.keys());
    }

    #[cfg(test)]
    pub(crate) fn all(&self) -> Vec<Condition> {
        self.findings().conditions
    }

    /// Why the last rehearsal failed at `step`, if it did.
    pub(crate) fn rehearsal_failure(&self, step: Step) -> Option<String> {
        let table = self.table.lock();
        Some(table.get(&Kind::RehearsalFailed)?.get(step.name())?.condition.message.clone())
    }

    pub(crate) fn findings(&self) -> Findings {
        let mut findings = Findings::default();
        for (kind, entries) in self.table.lock().iter() {
            for Entry { condition, is_raised, .. } in entries.values() {
                let counts = *is_raised || kind.denies_all_clear_at_once();
                if counts && condition.is_problem() {
                    findings.problems.push(condition.sentence());
                }
                if *is_raised {
                    findings.conditions.push(condition.clone());
                }
            }
        }
        findings
    }

    /// The name, the severity and the number of conditions of every kind.
    pub(crate) fn counts(&self) -> Vec<(&'static str, &'static str, usize)> {
        let table = self.table.lock();
        let count = |kind: Kind| {
            let Definition { name, severity, .. } = kind.definition();
            (name, severity, table.get(&kind).map_or(0, |entries| raised(entries).count()))
        };
        Kind::ALL.map(count).to_vec()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::telemetry::condition_kinds::{GRACE_PERIOD, PROBLEM};

    fn conditions() -> Conditions {
        Conditions::new(NodeId::new("n1").unwrap())
    }

    fn names(conditions: &Conditions) -> Vec<String> {
        conditions.all().into_iter().map(|condition| condition.name).collect()
    }

    #[test]
    fn a_check_replaces_only_the_conditions_of_its_kind_and_keeps_their_start() {
        let conditions = conditions();
        let kind = Kind::PeerNotReconnectable;
        conditions.set(Kind::PeerEntryDead, [Occurrence::new("url", "refused")]);
        conditions.set(kind, [Occurrence::new("n2", "refused"), Occurrence::new("n3", "refused")]);
        conditions.table.lock().get_mut(&kind).unwrap().get_mut("n3").unwrap().condition.since_ms = 7;

        conditions.set(kind, [Occurrence::new("n3", "timed out")]);
        let all = conditions.all();
        let [entry, peer] = &all[..] else { panic!("{all:?}") };
        assert_eq!((entry.subject.as_str(), entry.is_problem()), ("url", false));
        assert_eq!((peer.message.as_str(), peer.since_ms, peer.is_problem()), ("timed out", 7, true));
        assert!(conditions.counts().contains(&("peer_not_reconnectable", PROBLEM, 1)));

        conditions.set(kind, []);
        assert!(conditions.counts().contains(&("peer_not_reconnectable", PROBLEM, 0)));
    }

    #[test]
    fn a_refresh_clears_the_derived_kinds_that_it_does_not_find_and_leaves_the_checks_alone() {
        let conditions = conditions();
        conditions.set(Kind::MemberAbsent, [Occurrence::new("1", "absent")]);
        conditions.refresh(|| vec![(Kind::DiskFull, Occurrence::new("disk", "full"))]);
        assert_eq!(names(&conditions), ["disk_full", "member_absent"]);

        conditions.refresh(Vec::new);
        assert_eq!(names(&conditions), ["member_absent"]);
    }

    #[test]
    fn each_line_has_the_remedy_and_the_name() {
        let conditions = conditions();
        conditions.set(Kind::CommitsLost, [Occurrence::new("report", "writes were lost")]);
        conditions.set(Kind::PeerListDead, [Occurrence::new("list", "dead")]);

        let expected = [
            "writes were lost; follow the report in the data directory, then delete it (commits_lost)",
            "dead; correct NETSY_PEERS or its DNS names (peer_list_dead)",
        ];
        assert_eq!(conditions.findings().problems, expected);
    }

    #[tokio::test(start_paused = true)]
    async fn a_finding_with_a_grace_period_counts_only_once_it_has_lasted_without_a_break() {
        let conditions = conditions();
        let find = || conditions.set(Kind::PrimaryMissing, [Occurrence::new("cluster", "no Primary")]);
        find();
        tokio::time::advance(GRACE_PERIOD).await;
        conditions.set(Kind::PrimaryMissing, []);

        find();
        assert!(conditions.all().is_empty());
        assert_eq!(
            conditions.findings().problems,
            ["no Primary; let the node reach the other voters and the bucket (primary_missing)"]
        );
        assert!(conditions.counts().contains(&("primary_missing", PROBLEM, 0)));

        tokio::time::advance(GRACE_PERIOD).await;
        find();
        assert_eq!(names(&conditions), ["primary_missing"]);
    }
}
