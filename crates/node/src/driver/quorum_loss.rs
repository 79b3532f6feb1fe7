//! Reports a lost quorum once it has lasted (R12).

use crate::cluster::recovery_token::confirmation_token;
use crate::driver::Driver;
use netsy_api::ids::NodeId;
use netsy_peer::DialError;
use netsy_protocol::status::Status;
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::time::Duration;
use tokio::time::Instant;

/// How long the Elector must continuously lack a quorum before that is reported. Nodes that start together or restart
/// find each other sooner.
const QUORUM_LOST_AFTER: Duration = Duration::from_secs(5);
/// A rejected dial expires after this time. A node that is still dialed fails again much sooner.
const REJECTION_TTL: Duration = Duration::from_secs(30);

#[derive(Default)]
pub(super) struct QuorumLoss {
    since: Option<Instant>,
    /// Why there is no election, and how many voters are missing.
    reported: Option<(String, usize)>,
    /// The missing voters that run with their database but are not connected, and their stores.
    pub(super) responding: Vec<(NodeId, String)>,
    /// The peers whose ports accept connections, which then fail.
    rejections: BTreeMap<NodeId, Rejection>,
    /// Why a certificate or key file of this node is unusable.
    unusable_certificate: Option<String>,
}

/// A dial that reached a peer's port, and failed in TLS or in the handshake.
struct Rejection {
    error: String,
    at: Instant,
}

/// What a failed dial shows about the node that was dialed.
#[derive(Debug, PartialEq, Eq)]
enum Presence {
    /// It may well be running.
    Likely,
    /// It is not at its address.
    Absent,
    Unknown,
}

impl Presence {
    fn of(error: &DialError) -> Self {
        match error {
            DialError::Resolve { .. } | DialError::ConnectionRefused { .. } | DialError::Connect { .. } => Self::Absent,
            DialError::Refused { stopping: true, .. } => Self::Absent,
            DialError::Refused { text, .. } if text.contains("the address belonged to another node") => Self::Absent,
            DialError::Tls { error, .. } if error.contains("a node may only use its own node id") => Self::Absent,
            // A proxy without a backend accepts the connection, and closes it.
            DialError::Tls { error, .. } if is_mere_close(error) => Self::Unknown,
            DialError::Tls { .. } | DialError::Version { .. } | DialError::Refused { .. } => Self::Likely,
            DialError::NoDescription { .. } => Self::Likely,
            // In TLS 1.3, a client learns only after the TLS handshake that its certificate was rejected.
            DialError::Greeting { error, .. } if error.contains("received fatal alert") => Self::Likely,
            // A reset may overtake that alert, but a proxy without a backend closes connections too.
            DialError::Greeting { .. } => Self::Unknown,
        }
    }
}

/// Whether a TLS handshake failed only because the connection ended.
fn is_mere_close(error: &str) -> bool {
    ["handshake eof", "Connection reset", "Broken pipe"].iter().any(|text| error.contains(text))
}

impl Driver {
    /// Records why a dial failed, which may show that a missing voter is alive.
    pub(crate) fn dial_failed(&self, peer: &NodeId, error: &DialError) {
        self.notices.quorum.lock().record_dial(peer, error, Instant::now());
    }

    /// Records why a certificate or key file of this node is unusable, which may be why voters are missing.
    pub(crate) fn set_unusable_certificate(&self, error: Option<String>) {
        self.notices.quorum.lock().unusable_certificate = error;
    }

    /// The signs that voters which an operator wants to declare `lost` are running. The `silent` ones are not connected.
    pub(crate) fn signs_of_running(&self, lost: &[NodeId], silent: &[NodeId]) -> Vec<String> {
        self.notices.quorum.lock().signs_of_running(lost, silent)
    }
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
        let now = Instant::now();
        self.forget_old_rejections(now);

        let found = self.explain(status).map(|text| (text, missing));
        match self.update(found, now) {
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

    fn record_dial(&mut self, peer: &NodeId, error: &DialError, now: Instant) {
        match Presence::of(error) {
            Presence::Likely => self.record_rejection(peer, error.to_string(), now),
            Presence::Absent => drop(self.rejections.remove(peer)),
            Presence::Unknown => {}
        }
    }

    fn record_rejection(&mut self, peer: &NodeId, error: String, now: Instant) {
        // The error for an expired certificate has the current time, and each change of the report is logged.
        let without_digits = |text: &str| text.replace(|c: char| c.is_ascii_digit(), "");
        let earlier = self.rejections.remove(peer).map(|rejection| rejection.error);
        let same_error = earlier.filter(|earlier| without_digits(earlier) == without_digits(&error));

        self.rejections.insert(peer.clone(), Rejection { error: same_error.unwrap_or(error), at: now });
    }

    fn forget_old_rejections(&mut self, now: Instant) {
        self.rejections.retain(|_, rejection| now.saturating_duration_since(rejection.at) < REJECTION_TTL);
    }

    /// Explains why there is no election and how an operator can fix it (R12). `None` if the quorum is not lost.
    fn explain(&self, status: &Status) -> Option<String> {
        let lost = status.quorum_lost.as_ref()?;
        let manifest = status.manifest.as_ref()?;

        let is_cluster_stopped = manifest.voters.is_empty();
        let mut missing = Vec::new();
        let mut silent = Vec::new();
        for voter in manifest.election_participants().filter(|v| lost.missing.contains(&v.node_id)) {
            let has_other_database =
                status.nodes.iter().any(|n| n.node.node_id == voter.node_id && n.node.incarnation != voter.incarnation);
            // A participant that is not a voter has the log that a recovery kept.
            let why = match (has_other_database, manifest.is_voter(voter)) {
                (true, _) if is_cluster_stopped => "runs with a different database",
                (false, _) if is_cluster_stopped => "does not respond",
                (true, true) => "runs with a different database than the one that holds its vote",
                (true, false) => "runs with a different database than the one that a recovery kept",
                (false, true) => "does not respond",
                (false, false) => "does not respond, and has the log that a recovery kept",
            };
            missing.push(format!("{} ({why})", voter.node_id));
            if !has_other_database {
                silent.push(voter.node_id.clone());
            }
        }
        if missing.is_empty() {
            return None; // Based on an older manifest: the missing nodes are no longer voters.
        }

        let missing = missing.join(", ");
        let has_only_new_databases =
            silent.is_empty() && manifest.election_participants().all(|voter| lost.missing.contains(&voter.node_id));
        let needs_no_disk = manifest.rule().only_object_log() && manifest.kept.is_none();
        let seem_gone = self.signs_of_running(&lost.missing, &silent).is_empty();
        let remedy = if seem_gone && has_only_new_databases {
            let databases = manifest.election_participants().collect();
            remedy_for_discarded_disks(
                &lost.missing,
                &confirmation_token(&manifest.cluster_id, manifest.term, &databases),
            )
        } else if seem_gone && needs_no_disk {
            remedy_for_learners(&lost.missing)
        } else {
            self.remedy(&lost.missing, &silent)
        };

        if is_cluster_stopped {
            return Some(format!(
                "quorum lost: the cluster was stopped, and needs the database of the member that stopped last; \
                 missing: {missing}. {remedy}"
            ));
        }

        let voters: Vec<_> = manifest.voters.iter().map(|v| v.node_id.clone()).collect();
        Some(format!(
            "quorum lost: of the voters {} {} must respond with the database that holds their vote; responding: {}; \
             missing: {missing}. {remedy}",
            names(&voters),
            lost.needed,
            names(&lost.answered),
        ))
    }

    /// A sentence for each sign that the `missing` voters are running. The `silent` voters are those among them that are not
    /// known to run with another database.
    fn signs_of_running(&self, missing: &[NodeId], silent: &[NodeId]) -> Vec<String> {
        let mut causes = Vec::new();

        if let Some(error) = &self.unusable_certificate
            && !silent.is_empty()
        {
            causes.push(format!(
                "This node cannot use its certificates ({error}), so the missing voters may be running: replace that \
                 file first"
            ));
        }

        if let Some((node, store)) = self.responding.iter().find(|(node, _)| missing.contains(node)) {
            causes.push(format!(
                "{node} is running with its database and uses {store:?}, but is not connected: give all nodes the same \
                 bucket and prefix, and see peer_refused in their logs"
            ));
        }

        if let Some((node, Rejection { error, .. })) = self.rejections.iter().find(|(node, _)| silent.contains(node)) {
            causes.push(format!(
                "{node} may be running, because its peer port is open, but connections to it fail ({error}): fix that \
                 first, and see \"Recover from quorum loss\" in docs/disasters.md"
            ));
        }
        causes
    }

    /// A recovery can lose writes, so it is advised only if nothing else explains why the voters are `missing`.
    fn remedy(&self, missing: &[NodeId], silent: &[NodeId]) -> String {
        let causes = self.signs_of_running(missing, silent);
        if !causes.is_empty() {
            return causes.join(". ");
        }
        format!(
            "The last acknowledged writes may be only on their disks: start them with their data directories. If those are \
             permanently lost, `netsy recover --lost {}` reports the possible data loss and, once confirmed, continues \
             without them",
            names(missing).replace(", ", ",")
        )
    }
}

/// Every database that an election needs was replaced, so a recovery has no logs to choose from, and needs no plan.
///
/// The bucket cannot show that it has every write: voters commit without it, and a stopped cluster may resume without it (R21).
fn remedy_for_discarded_disks(lost: &[NodeId], token: &str) -> String {
    format!(
        "The last acknowledged writes may be only on those disks, even after a graceful stop: if the data directories \
         still exist, start the nodes with them. Otherwise `netsy recover --lost {} --confirm {token}` continues from the \
         bucket, and gives up any write that the bucket lacks",
        names(lost).replace(", ", ",")
    )
}

/// No election needs a disk, but only learners are running (R33).
fn remedy_for_learners(missing: &[NodeId]) -> String {
    format!(
        "A learner is not elected: start a voting member, with its data directory or an empty one. If none can return, \
         `netsy recover --lost {}` makes a learner the Primary",
        names(missing).replace(", ", ",")
    )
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

    fn n2() -> NodeId {
        NodeId::new("n2").unwrap()
    }

    fn tls(error: &str) -> DialError {
        DialError::Tls { address: "h:2380".to_owned(), error: error.to_owned() }
    }

    fn greeting(error: &str) -> DialError {
        DialError::Greeting { address: "h:2380".to_owned(), error: error.to_owned() }
    }

    fn refused(text: &str, stopping: bool) -> DialError {
        DialError::Refused { address: "h:2380".to_owned(), stopping, text: text.to_owned() }
    }

    fn remedy_for_n2(loss: &QuorumLoss) -> String {
        loss.remedy(&[n2()], &[n2()])
    }

    fn advises_recovery(remedy: &str) -> bool {
        remedy.contains("netsy recover")
    }

    #[test]
    fn a_rejected_dial_is_reported_instead_of_the_advice_to_recover() {
        let rejections = [
            tls("invalid peer certificate: CN=peer expired"),
            greeting("the connection failed: received fatal alert: CertificateExpired"),
            refused("n1 is not registered", false),
        ];
        for error in rejections {
            let mut loss = QuorumLoss::default();
            loss.record_dial(&n2(), &error, Instant::now());
            loss.record_dial(&n2(), &greeting("broken pipe"), Instant::now());

            let remedy = remedy_for_n2(&loss);
            assert!(remedy.contains(&error.to_string()) && !advises_recovery(&remedy), "{remedy}");
            assert!(advises_recovery(&loss.remedy(&[n2()], &[])), "n2 runs with another database");
        }
    }

    #[test]
    fn recovery_is_advised_again_once_the_voter_is_gone() {
        let now = Instant::now();
        let absences = [
            DialError::ConnectionRefused { address: "h:2380".to_owned() },
            DialError::Connect { address: "h:2380".to_owned(), error: "timed out".to_owned() },
            refused("n2 is stopping", true),
            refused("this is n7, but n1 expected n2 here: the address belonged to another node", false),
            tls("the certificate identifies n7, not n2: a node may only use its own node id"),
        ];
        let mut loss = QuorumLoss::default();
        for error in absences {
            loss.record_dial(&n2(), &tls("expired"), now);
            loss.record_dial(&n2(), &error, now);
            assert!(remedy_for_n2(&loss).contains("`netsy recover --lost n2`"), "{error}");
        }

        loss.record_dial(&n2(), &tls("expired"), now);
        loss.forget_old_rejections(now + REJECTION_TTL);
        assert!(advises_recovery(&remedy_for_n2(&loss)));
    }

    #[test]
    fn an_unusable_certificate_is_reported_instead_of_the_advice_to_recover() {
        let loss = QuorumLoss { unusable_certificate: Some("peer.crt".to_owned()), ..QuorumLoss::default() };
        let remedy = remedy_for_n2(&loss);
        assert!(remedy.contains("certificates (peer.crt)") && !advises_recovery(&remedy), "{remedy}");
        assert!(advises_recovery(&loss.remedy(&[n2()], &[])), "n2 runs with another database");
    }

    #[test]
    fn a_recovery_without_the_disks_is_never_said_to_keep_every_write() {
        let remedy = remedy_for_discarded_disks(&[n2()], "token");
        assert!(remedy.contains("`netsy recover --lost n2 --confirm token`"), "{remedy}");
        assert!(remedy.contains("may be only on those disks") && !remedy.contains("every write"), "{remedy}");
    }

    #[test]
    fn the_time_in_an_error_does_not_change_the_report() {
        let mut loss = QuorumLoss::default();
        loss.record_dial(&n2(), &tls("expired 9 seconds ago"), Instant::now());
        let first = remedy_for_n2(&loss);

        loss.record_dial(&n2(), &tls("expired 10 seconds ago"), Instant::now());
        assert_eq!(remedy_for_n2(&loss), first);

        loss.record_dial(&n2(), &tls("UnknownIssuer"), Instant::now());
        assert!(remedy_for_n2(&loss).contains("UnknownIssuer"));
    }
}
