//! Reports a lost quorum once it has lasted (R12).

use netsy_api::ids::NodeId;
use netsy_protocol::status::Status;
use std::fmt::Write as _;
use std::time::Duration;
use tokio::time::Instant;
/// How long the Elector must continuously lack a quorum before that is reported. Nodes that start together or restart
/// find each other sooner.
const QUORUM_LOST_AFTER: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct QuorumLoss {
    since: Option<Instant>,
    /// Why there is no election, and how many voters are missing.
    reported: Option<(String, usize)>,
    /// The missing voters that run with their database but are not connected, and their stores.
    pub(super) responding: Vec<(NodeId, String)>,
}

#[derive(Debug, PartialEq, Eq)]
enum Change {
    Lost(String),
    Restored,
}

impl QuorumLoss {
    pub(super) fn reported(&self) -> Option<(String, usize)> {
        self.reported.clone()
    }

    /// Logs what the Elector has found, when that changes and lasts. Call it periodically.
    pub(super) fn observe(&mut self, status: &Status) {
        let missing = status.quorum_lost.as_ref().map_or(0, |lost| lost.missing.len());
        match self.update(quorum_lost(status, &self.responding).map(|text| (text, missing)), Instant::now()) {
            Some(Change::Lost(text)) => tracing::error!(event = "quorum_lost", "{text}"),
            Some(Change::Restored) => tracing::info!(event = "quorum_back", "quorum restored"),
            None => {}
        }
    }

    fn update(&mut self, found: Option<(String, usize)>, now: Instant) -> Option<Change> {
        let Some(found) = found else {
            self.since = None;
            return self.reported.take().map(|_| Change::Restored);
        };
        let lasted = now.saturating_duration_since(*self.since.get_or_insert(now));
        let is_new = lasted >= QUORUM_LOST_AFTER && self.reported.as_ref() != Some(&found);
        is_new.then(|| Change::Lost(self.reported.insert(found).0.clone()))
    }
}

pub(super) fn names(nodes: &[NodeId]) -> String {
    let mut out = String::new();
    // Sorted, whatever the manifest's order, because programs and people compare these messages.
    let sorted: std::collections::BTreeSet<_> = nodes.iter().collect();
    for node in sorted {
        // Writing into a String cannot fail.
        let _ = write!(out, "{}{node}", if out.is_empty() { "" } else { ", " });
    }
    if out.is_empty() { "none".to_string() } else { out }
}

/// Explains why there is no election and how an operator can fix it (R12). `None` if the quorum is not lost.
fn quorum_lost(status: &Status, responding: &[(NodeId, String)]) -> Option<String> {
    let lost = status.quorum_lost.as_ref()?;
    let manifest = status.manifest.as_ref()?;
    let mut missing = String::new();
    for voter in manifest.election_participants().filter(|v| lost.missing.contains(&v.node_id)) {
        let other =
            status.nodes.iter().any(|n| n.node.node_id == voter.node_id && n.node.incarnation != voter.incarnation);
        let why = match (other, manifest.is_voter(voter)) {
            (true, true) => "runs with a different database than the one that holds its vote",
            (true, false) => "runs with a different database than the one that a recovery kept",
            (false, true) => "does not respond",
            (false, false) => "does not respond, and has the log that a recovery kept",
        };
        // Writing into a String cannot fail.
        let _ = write!(missing, "{}{} ({why})", if missing.is_empty() { "" } else { ", " }, voter.node_id);
    }
    if missing.is_empty() {
        return None; // Based on an older manifest: the missing nodes are no longer voters.
    }
    let all: Vec<_> = manifest.voters.iter().map(|v| v.node_id.clone()).collect();
    let remedy = match responding.iter().find(|(node, _)| lost.missing.contains(node)) {
        Some((node, store)) => format!(
            "{node} is running with its database and uses {store:?}, but is not connected: give all nodes the same bucket \
             and prefix, and see peer_refused in their logs"
        ),
        None => format!(
            "The last acknowledged writes may be only on their disks: start them with their data directories. If those are \
             permanently lost, `netsy recover --lost {}` reports the possible data loss and, once confirmed, continues \
             without them",
            names(&lost.missing).replace(", ", ",")
        ),
    };
    Some(format!(
        "quorum lost: of the voters {} {} must respond with the database that holds their vote; responding: {}; \
         missing: {missing}. {remedy}",
        names(&all),
        lost.needed,
        names(&lost.answered),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quorum_loss_is_reported_only_when_it_persists() {
        let mut loss = QuorumLoss::default();
        let begin = Instant::now();
        let at = |millis| begin + Duration::from_millis(millis);
        let lost = |text: &str| Some((text.to_owned(), 1));
        // At startup, nodes are briefly missing, twice.
        assert_eq!(loss.update(lost("n2"), at(0)), None);
        assert_eq!(loss.update(lost("n3"), at(900)), None);
        assert_eq!(loss.update(None, at(1_000)), None);
        assert_eq!(loss.update(lost("n2"), at(4_000)), None);
        assert_eq!(loss.update(lost("n2"), at(6_000)), None, "the timer restarts");
        assert_eq!(loss.reported, None);
        // A lasting loss is reported once, and again when it changes.
        assert_eq!(loss.update(lost("n2"), at(9_000)), Some(Change::Lost("n2".into())));
        assert_eq!(loss.update(lost("n2"), at(9_100)), None);
        assert_eq!(loss.update(lost("n2, n3"), at(9_200)), Some(Change::Lost("n2, n3".into())));
        assert_eq!(loss.reported, lost("n2, n3"));
        assert_eq!(loss.update(None, at(9_300)), Some(Change::Restored));
        assert_eq!(loss.reported, None);
    }
}
