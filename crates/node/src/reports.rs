//! What the engine reports: to the log, and kept for status and health.

use crate::node::Inner;
use netsy_protocol::command::Report;
use netsy_protocol::status::Status;
use parking_lot::Mutex;
use std::fmt::Write as _;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// So long the Elector must have missed a quorum without a break before that is said: nodes that start together, or one
/// that is started again, find each other sooner.
const QUORUM_LOST_AFTER: Duration = Duration::from_secs(5);

/// What was reported last and still holds.
#[derive(Default)]
pub(crate) struct Seen {
    quorum: Mutex<QuorumNews>,
    /// Why an operator's last wish was not fulfilled.
    pub(crate) declined: Mutex<Option<String>>,
    /// One wish at a time, so that an answer belongs to it.
    pub(crate) asking: tokio::sync::Mutex<()>,
}

impl Seen {
    /// R12: for which voters the cluster waits, if it does, and how many.
    pub(crate) fn quorum_lost(&self) -> Option<(String, usize)> {
        self.quorum.lock().said.clone()
    }
}

/// R12, as it was found and as it was said: why there is no election, and how many voters are missing.
#[derive(Default)]
struct QuorumNews {
    /// Since when the quorum is missed.
    since: Option<Instant>,
    said: Option<(String, usize)>,
}

/// What is to be done about news of the quorum.
#[derive(Debug, PartialEq, Eq)]
enum Say {
    Nothing,
    /// Look again when it has lasted long enough.
    Later(Duration),
    Lost(String),
    Back,
}

impl QuorumNews {
    fn note(&mut self, found: Option<(String, usize)>, at: Instant) -> Say {
        let Some(found) = found else {
            self.since = None;
            return if self.said.take().is_some() { Say::Back } else { Say::Nothing };
        };
        let first = self.since.is_none();
        let lasts = at.saturating_duration_since(*self.since.get_or_insert(at));
        if first {
            return Say::Later(QUORUM_LOST_AFTER);
        }
        if lasts < QUORUM_LOST_AFTER || self.said.as_ref() == Some(&found) {
            return Say::Nothing;
        }
        Say::Lost(self.said.insert(found).0.clone())
    }
}

/// Every node says what the Elector found, when that changes and lasts.
pub(crate) fn note_quorum(node: &Arc<Inner>, status: &Status) {
    let missing = status.quorum_lost.as_ref().map_or(0, |lost| lost.missing.len());
    let found = quorum_lost(status).map(|text| (text, missing));
    // Said under the lock, so that lines are in the order of what they say.
    let mut news = node.driver.seen.quorum.lock();
    match news.note(found, Instant::now()) {
        Say::Nothing => {}
        Say::Lost(text) => tracing::error!(event = "quorum_lost", "{text}"),
        Say::Back => tracing::info!(event = "quorum_back", "quorum restored"),
        Say::Later(pause) => {
            let node = node.clone();
            node.clone().spawn("reports", async move {
                tokio::select! {
                    () = node.wait_ended() => {}
                    () = tokio::time::sleep(pause) => {
                        let status = node.ask_engine(|engine, now| engine.status(now));
                        note_quorum(&node, &status);
                    }
                }
            });
        }
    }
}

fn names(nodes: &[netsy_api::ids::NodeId]) -> String {
    let mut out = String::new();
    // In one order, whatever that of the manifest: texts are compared, by programs and by people.
    let sorted: std::collections::BTreeSet<_> = nodes.iter().collect();
    for node in sorted {
        // Writing into a String cannot fail.
        let _ = write!(out, "{}{node}", if out.is_empty() { "" } else { ", " });
    }
    if out.is_empty() { "none".to_string() } else { out }
}

/// R12: why there is no election, what would mend it, and what an operator can do; `None`: quorum is not lost.
fn quorum_lost(status: &Status) -> Option<String> {
    let lost = status.quorum_lost.as_ref()?;
    let manifest = status.manifest.as_ref()?;
    let mut missing = String::new();
    for voter in manifest.waited_for().filter(|v| lost.missing.contains(&v.node_id)) {
        let other =
            status.nodes.iter().any(|n| n.node.node_id == voter.node_id && n.node.incarnation != voter.incarnation);
        let why = match (other, manifest.names(voter)) {
            (true, true) => "runs with a different database than the one that holds its vote",
            (true, false) => "runs with a different database than the one that a recovery kept",
            (false, true) => "does not respond",
            (false, false) => "does not respond, and has the log that a recovery kept",
        };
        // Writing into a String cannot fail.
        let _ = write!(missing, "{}{} ({why})", if missing.is_empty() { "" } else { ", " }, voter.node_id);
    }
    if missing.is_empty() {
        return None; // Found by an older manifest: those that it missed are no voters any more.
    }
    let all: Vec<_> = manifest.voters.iter().map(|v| v.node_id.clone()).collect();
    Some(format!(
        "quorum lost: of the voters {} {} must respond with the database that holds their vote; responding: {}; \
         missing: {missing}. The last acknowledged writes may be only on their disks: start them with their data \
         directories. If those are permanently lost, `netsy recover --lost {}` reports the possible data loss and, \
         once confirmed, continues without them",
        names(&all),
        lost.needed,
        names(&lost.answered),
        names(&lost.missing).replace(", ", ","),
    ))
}

pub(crate) fn report(node: &Arc<Inner>, report: Report) {
    let seen = &node.driver.seen;
    match report {
        Report::BecameElector => tracing::info!(event = "elector_begun", "this node is the Elector"),
        Report::NoElector => tracing::info!(event = "elector_ended", "this node is no longer the Elector"),
        Report::ElectionBegan { term, why } => {
            node.metrics.elections.begin();
            node.chronicle.election_began(term, why);
            tracing::info!(event = "election_begun", term = term.0, why, "election started");
        }
        Report::ElectionOver { end, promised, refused, silent } => {
            node.metrics.elections.end(end, promised, refused, silent);
        }
        Report::ElectionFailed { term, why } => {
            tracing::info!(event = "election_failed", term = term.0, why, "election failed")
        }
        Report::Elected { term, primary } => {
            node.chronicle.elected(term);
            tracing::info!(
                event = "primary_elected",
                term = term.0,
                primary = %primary.node_id,
                "Primary elected"
            );
        }
        Report::QuorumLost { .. } | Report::QuorumBack => {
            let status = node.ask_engine(|engine, now| engine.status(now));
            note_quorum(node, &status);
        }
        Report::QuorumLate => {
            node.metrics.late_quorums.fetch_add(1, Ordering::Relaxed);
            tracing::warn!(event = "quorum_late", "the quorum is late: committing writes through the object log");
        }
        Report::QuorumInTime => tracing::info!(event = "quorum_in_time", "the quorum has caught up"),
        Report::SealInHole(seq) => {
            tracing::info!(
                event = "seal_in_hole",
                seq = seq.0,
                "the seal was written into a gap left by garbage collection"
            )
        }
        Report::SealTaken(seq) => {
            tracing::info!(event = "seal_taken", seq = seq.0, "the seal's sequence number was taken")
        }
        Report::ChangeBegan => tracing::debug!("voter or quorum change started"),
        Report::ChangeDone => {
            let status = node.ask_engine(|engine, now| engine.status(now));
            if let Some(manifest) = status.manifest {
                let voters: Vec<_> = manifest.voters.iter().map(|v| v.node_id.clone()).collect();
                tracing::info!(
                    event = "voters_changed",
                    voters = %names(&voters),
                    quorum = manifest.quorum,
                    copies_min = manifest.copies_min,
                    "voters or quorum changed"
                );
            }
            crate::failpoint::hit("start.voters-changed");
        }
        Report::ChangeLost => {
            tracing::warn!(event = "voters_change_lost", "a voter or quorum change was interrupted")
        }
        Report::LateSwap => {
            tracing::info!(event = "late_swap", "a write of cluster.json with an unknown outcome had succeeded")
        }
        Report::ConfigDiffers { quorum, copies_min } => tracing::warn!(
            event = "config_differs",
            "the cluster has quorum {quorum} and copies_min {copies_min}, but this node's configuration has {} and \
             {}: the cluster's values apply; change them with netsy cluster set",
            node.config.quorum,
            node.config.copies_min
        ),
        Report::Recovered { term, index } => tracing::warn!(
            event = "recovered",
            term = term.0,
            index = index.0,
            "recovered from quorum loss: writes acknowledged after this entry, or in later terms, are lost unless \
             they were uploaded"
        ),
        Report::Declined(why) => {
            tracing::warn!(event = "wish_declined", %why, "an operator request was rejected");
            *seen.declined.lock() = Some(why);
        }
        Report::Forgetful(peer) => {
            tracing::error!(
                event = "peer_forgetful",
                %peer,
                "a node's log went backwards, as after restoring a backup: it will quarantine its database and \
                 restore from the bucket"
            );
        }
        Report::FarBehind(peer) => tracing::info!(
            event = "follower_far_behind",
            %peer,
            "a replica is far behind: it will catch up from the bucket before it replicates"
        ),
        Report::DiskHangs(true) => tracing::error!(
            event = "disk_hangs",
            "a local disk operation has stalled for seconds: this node stores nothing until it finishes"
        ),
        Report::DiskHangs(false) => tracing::info!(event = "disk_goes_on", "the stalled disk operation finished"),
        Report::Deregistered(peer) => {
            node.metrics.elections.deregistered.fetch_add(1, Ordering::Relaxed);
            tracing::info!(event = "node_deregistered", %peer, "deregistered a node that stopped sending heartbeats");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quorum_counts_as_lost_only_when_it_stays_away() {
        let (mut news, begin) = (QuorumNews::default(), Instant::now());
        let at = |millis| begin + Duration::from_millis(millis);
        let lost = |text: &str| Some((text.to_owned(), 1));
        // Nodes that start: missed for a moment, twice.
        assert_eq!(news.note(lost("n2"), at(0)), Say::Later(QUORUM_LOST_AFTER));
        assert_eq!(news.note(lost("n3"), at(900)), Say::Nothing);
        assert_eq!(news.note(None, at(1_000)), Say::Nothing);
        assert_eq!(news.note(lost("n2"), at(4_000)), Say::Later(QUORUM_LOST_AFTER));
        assert_eq!(news.note(lost("n2"), at(6_000)), Say::Nothing, "the time runs anew");
        assert_eq!(news.said, None);
        // It stays: said once, and again when it is another one.
        assert_eq!(news.note(lost("n2"), at(9_000)), Say::Lost("n2".into()));
        assert_eq!(news.note(lost("n2"), at(9_100)), Say::Nothing);
        assert_eq!(news.note(lost("n2, n3"), at(9_200)), Say::Lost("n2, n3".into()));
        assert_eq!(news.said, lost("n2, n3"));
        assert_eq!(news.note(None, at(9_300)), Say::Back);
        assert_eq!(news.said, None);
    }
}
