//! Conditions: lasting states that an operator must attend to.
//!
//! A check reports all that it finds of one [`Kind`] through [`Conditions::set`], which logs what is new and what has
//! ended. The status, `--check`, `--can-stop` and the gauge `netsy_condition` all read this table.

use crate::host::clock::unix_millis;
use netsy_api::ids::NodeId;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

const PROBLEM: &str = "problem";
const WARNING: &str = "warning";

/// Each kind has a heading in docs/runbooks.md.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    CertificateExpiring,
    CertificateUnusable,
    MemberAbsent,
    PeerEntryDead,
    PeerListDead,
    PeerNotDialable,
    SettingsUnusable,
}

/// What the conditions of one kind have in common.
struct Definition {
    /// Stable, like the name of a log event.
    name: &'static str,
    severity: &'static str,
    remedy: &'static str,
}

impl Kind {
    const ALL: [Self; 7] = [
        Self::CertificateExpiring,
        Self::CertificateUnusable,
        Self::MemberAbsent,
        Self::PeerEntryDead,
        Self::PeerListDead,
        Self::PeerNotDialable,
        Self::SettingsUnusable,
    ];

    fn definition(self) -> Definition {
        match self {
            Self::CertificateExpiring => Definition {
                name: "certificate_expiring",
                severity: WARNING,
                remedy: "the node reloads a replaced file without a restart",
            },
            Self::CertificateUnusable => Definition {
                name: "certificate_unusable",
                severity: PROBLEM,
                remedy: "keep the node running, and replace the file",
            },
            Self::MemberAbsent => Definition {
                name: "member_absent",
                severity: PROBLEM,
                remedy: "start the member, or run `etcdctl member remove`",
            },
            Self::PeerEntryDead => Definition {
                name: "peer_entry_dead",
                severity: WARNING,
                remedy: "start the node at that address, or correct NETSY_PEERS",
            },
            Self::PeerListDead => {
                Definition { name: "peer_list_dead", severity: PROBLEM, remedy: "correct NETSY_PEERS or its DNS names" }
            }
            Self::PeerNotDialable => Definition {
                name: "peer_not_dialable",
                severity: PROBLEM,
                remedy: "keep both nodes running, and check the peer's URL, the firewall and both nodes' certificates",
            },
            Self::SettingsUnusable => Definition {
                name: "settings_unusable",
                severity: PROBLEM,
                remedy: "keep the node running, and fix the error of `condition_raised` in its log",
            },
        }
    }
}

/// What a check has found.
#[derive(Default)]
pub(crate) struct Finding {
    /// The file, node or URL concerned. It tells the conditions of one kind apart.
    pub(crate) subject: String,
    pub(crate) message: String,
    /// Details that only the log may have, because the status needs no credentials.
    pub(crate) private_error: Option<String>,
    pub(crate) blocks_restart_of: Vec<NodeId>,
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

    /// One line for an operator, with the name to look up in the runbooks.
    pub fn sentence(&self) -> String {
        format!("{}; {} ({})", self.message, self.remedy, self.name)
    }
}

/// One node's current conditions.
pub(crate) struct Conditions {
    node: NodeId,
    /// By kind and subject.
    table: Mutex<BTreeMap<Kind, BTreeMap<String, Condition>>>,
}

impl Conditions {
    pub(crate) fn new(node: NodeId) -> Self {
        Self { node, table: Mutex::default() }
    }

    /// Replaces the conditions of this `kind`. A condition that was found before keeps its start time.
    pub(crate) fn set(&self, kind: Kind, findings: impl IntoIterator<Item = Finding>) {
        let Definition { name, severity, remedy } = kind.definition();
        let findings: BTreeMap<_, _> = findings.into_iter().map(|finding| (finding.subject.clone(), finding)).collect();

        // Log under the lock, so that the lines are in the order of the changes.
        let mut table = self.table.lock();
        let current = table.entry(kind).or_default();
        let mut previous = std::mem::take(current);

        for (subject, finding) in findings {
            let earlier = previous.remove(&subject);
            if earlier.is_none() {
                tracing::warn!(
                    event = "condition_raised",
                    condition = name,
                    subject = subject.as_str(),
                    error = finding.private_error.as_deref(),
                    "{}",
                    finding.message
                );
            }

            let condition = Condition {
                name: name.to_owned(),
                severity: severity.to_owned(),
                node: self.node.to_string(),
                subject: subject.clone(),
                since_ms: earlier.map_or_else(|| unix_millis().0, |earlier| earlier.since_ms),
                message: finding.message,
                remedy: remedy.to_owned(),
                blocks_restart_of: finding.blocks_restart_of.iter().map(NodeId::to_string).collect(),
            };
            current.insert(subject, condition);
        }

        for subject in previous.into_keys() {
            tracing::info!(event = "condition_cleared", condition = name, subject, "the condition has ended");
        }
    }

    pub(crate) fn all(&self) -> Vec<Condition> {
        let table = self.table.lock();
        table.values().flat_map(BTreeMap::values).cloned().collect()
    }

    /// The name, the severity and the number of conditions of every kind.
    pub(crate) fn counts(&self) -> Vec<(&'static str, &'static str, usize)> {
        let table = self.table.lock();
        let count = |kind: Kind| {
            let Definition { name, severity, .. } = kind.definition();
            (name, severity, table.get(&kind).map_or(0, BTreeMap::len))
        };
        Kind::ALL.map(count).to_vec()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn finding(subject: &str, message: &str) -> Finding {
        Finding { subject: subject.to_owned(), message: message.to_owned(), ..Finding::default() }
    }

    #[test]
    fn a_check_replaces_only_the_conditions_of_its_kind_and_keeps_their_start() {
        let conditions = Conditions::new(NodeId::new("n1").unwrap());
        conditions.set(Kind::PeerEntryDead, [finding("url", "refused")]);
        conditions.set(Kind::PeerNotDialable, [finding("n2", "refused"), finding("n3", "refused")]);
        conditions.table.lock().get_mut(&Kind::PeerNotDialable).unwrap().get_mut("n3").unwrap().since_ms = 7;

        conditions.set(Kind::PeerNotDialable, [finding("n3", "timed out")]);
        let all = conditions.all();
        let [entry, peer] = &all[..] else { panic!("{all:?}") };
        assert_eq!((entry.subject.as_str(), entry.is_problem()), ("url", false));
        assert_eq!((peer.message.as_str(), peer.since_ms, peer.is_problem()), ("timed out", 7, true));
        assert!(conditions.counts().contains(&("peer_not_dialable", PROBLEM, 1)));

        conditions.set(Kind::PeerNotDialable, []);
        assert!(conditions.counts().contains(&("peer_not_dialable", PROBLEM, 0)));
    }

    #[test]
    fn the_runbooks_have_each_condition_with_its_severity() {
        let page = include_str!("../../../../docs/runbooks.md");
        let documented: Vec<_> = page.lines().filter_map(|line| line.strip_prefix("#### ")).collect();
        assert_eq!(documented, Kind::ALL.map(|kind| kind.definition().name));

        for Definition { name, severity, .. } in Kind::ALL.map(Kind::definition) {
            assert!(page.contains(&format!("#### {name}\n\nA {severity}")), "{name}");
        }
    }
}
