//! Where the voters elect, a bucket that is not as this node left it counts as unavailable (R19).
//!
//! Every read of the manifest is compared with what the node knows. After a mismatch, all requests fail as in an outage, so
//! nothing acts on what the bucket says or writes to it. Only `refill` bypasses the gate, and opens it again.

use crate::cluster::founding::has_formed;
use crate::cluster::manifest::authority::Authority;
use crate::cluster::manifest::fetched::Fetched;
use crate::telemetry::outage::Restriction;
use netsy_api::destination::Destination;
use netsy_api::ids::{ClusterIdentity, Nonce, Term};
use netsy_bucket::control::claim::Claim;
use netsy_bucket::control::manifest::ClusterManifest;
use netsy_mutants::{Mutant, is_mutant};
use netsy_objects::gated::Gate;
use netsy_objects::{Bucket, layout};
use parking_lot::Mutex;
use std::sync::Arc;
use tokio::sync::Notify;

/// The order of a cluster's manifests. The version alone does not order a manifest that replaced a lost manifest.
pub(crate) fn position(manifest: &ClusterManifest) -> (Term, u64) {
    (manifest.term, manifest.config_version)
}

/// What a node knows the bucket to have held.
#[derive(Clone, Copy, Debug)]
pub(crate) struct KnownBucket {
    pub(crate) uid: Option<ClusterIdentity>,
    pub(crate) restore_id: Option<Nonce>,
    /// The [`position`] of the newest manifest that the node read.
    pub(crate) manifest: (Term, u64),
    /// The term of the node's delegation, and the version of the manifest that the delegation was made from.
    pub(crate) delegated: Option<(Term, u64)>,
}

/// How a bucket differs from what a node knows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Mismatch {
    /// The bucket has no manifest.
    Emptied,
    /// The bucket's manifest is corrupt, which counts as missing.
    Corrupt,
    /// The bucket has an earlier manifest.
    RolledBack,
    /// The bucket holds another cluster, which has this identity.
    Unrelated(ClusterIdentity),
    /// An operator has restored a cluster into the bucket.
    Replaced,
    /// The cluster has left this bucket for the one at `url` (R31). `is_marked` if the bucket itself says so.
    Moved { url: String, is_marked: bool },
    /// The bucket is claimed for a move.
    Claimed(ClaimState),
}

/// How a claim relates to the moves in this node's record (R31).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ClaimState {
    /// The cluster moves there once a voter has reached the claim.
    Pending,
    /// The cluster has left its previous bucket for this claim.
    Destination,
    /// The cluster has made another move since the claim.
    Outdated,
}

impl KnownBucket {
    /// What `manifest` and this node's delegation show the bucket to have held. `None` unless the voters' disks are the
    /// cluster's authority, because the bucket is otherwise trusted as it is.
    pub(crate) fn of(manifest: &ClusterManifest, delegated: Option<(Term, u64)>) -> Option<Self> {
        let known = Self {
            uid: manifest.cluster_uid(),
            restore_id: manifest.restore_id(),
            manifest: position(manifest),
            delegated,
        };
        let authority = Authority::of(Some(manifest), delegated.is_some());
        compares(authority).then_some(known)
    }

    /// How the bucket's manifest contradicts what this node knows, if at all. `fetched` must come from a read that began
    /// after `self` was taken.
    fn compare_fetched(&self, fetched: &Fetched<ClusterManifest>) -> Option<Mismatch> {
        match fetched {
            Fetched::Missing => self.compare(None),
            Fetched::Corrupt { .. } => replaces_corrupt_manifest().then_some(Mismatch::Corrupt),
            Fetched::Intact(manifest, _) => self.compare(Some(manifest)),
            Fetched::Claimed(claim, _) => {
                let is_foreign = self.uid.is_some_and(|own| own != claim.cluster_uid);
                is_foreign.then_some(Mismatch::Unrelated(claim.cluster_uid))
            }
        }
    }

    /// How the `stored` manifest contradicts what the node knows, if it does.
    fn compare(&self, stored: Option<&ClusterManifest>) -> Option<Mismatch> {
        let Some(stored) = stored else { return Some(Mismatch::Emptied) };
        // Identities are compared only if both sides have them.
        let other_identity = stored.cluster_uid().filter(|uid| self.uid.is_some_and(|known_uid| known_uid != *uid));

        // A restored cluster has no identity until its first node starts, and a new identity afterwards. The restore from
        // which this node's own cluster began is no replacement: its manifest returns in a rollback.
        let is_restored = stored.restore_id().is_some();
        let is_unstarted_restore = stored.cluster_uid().is_none() && !has_formed(Some(stored));
        let is_started_restore = is_restored && other_identity.is_some();
        let is_own_origin = is_restored && stored.restore_id() == self.restore_id;
        if (is_unstarted_restore || is_started_restore) && !is_own_origin {
            return Some(Mismatch::Replaced);
        }

        if let Some(uid) = other_identity {
            return Some(Mismatch::Unrelated(uid));
        }

        // A Primary's delegation proves that a manifest version existed, even if this node never read it. A manifest of a
        // later term is newer whatever its version.
        let precedes_delegation =
            self.delegated.is_some_and(|(term, version)| stored.term <= term && stored.config_version < version);
        // A position is the term, and then the version.
        let precedes_known_manifest = position(stored) < self.manifest;
        (precedes_known_manifest || precedes_delegation).then_some(Mismatch::RolledBack)
    }
}

/// R19: a corrupt manifest counts as missing.
fn replaces_corrupt_manifest() -> bool {
    !is_mutant(Mutant::CorruptManifestStops)
}

/// R19: a node whose cluster rests on its disks compares the bucket with what it knows.
fn compares(authority: Authority) -> bool {
    authority == Authority::Disks && !is_mutant(Mutant::OldBucketTrusted)
}

impl Mismatch {
    /// Whether the bucket is this cluster's but has lost objects, so that the Primary may refill it (R28).
    pub(crate) fn is_loss(&self) -> bool {
        matches!(self, Self::Emptied | Self::Corrupt | Self::RolledBack)
    }

    /// Whether an operator's move is the cause.
    pub(crate) fn is_move(&self) -> bool {
        matches!(self, Self::Moved { .. } | Self::Claimed(_))
    }

    /// For a bucket that does not say that the cluster has left it for `destination`.
    pub(crate) fn left_for(destination: &Destination) -> Self {
        Self::Moved { url: destination.url.clone(), is_marked: false }
    }

    /// The problem and its remedy.
    pub(crate) fn explain(&self, store: &str) -> String {
        let lost = |how| {
            format!(
                "object {} in {store} {how}. The Primary refills the bucket; if no majority of the voters is left, see \
                 \"When the bucket is gone\" in docs/disasters.md",
                layout::CLUSTER
            )
        };

        let without_majority = "If no majority is left, stop this node and run `netsy restore --from` its data directory (docs/disasters.md)";

        match self {
            Self::Emptied => lost("is missing"),
            Self::Corrupt => lost("is corrupt"),
            Self::RolledBack => lost("was replaced by an earlier version"),
            Self::Unrelated(uid) => format!(
                "{store} holds another cluster, with identity {uid}, so nothing is uploaded: stop that cluster, copy its \
                 objects to another prefix if you need it, and empty this one. The Primary then refills it"
            ),
            Self::Replaced => format!(
                "{store} now holds a restored cluster, which replaces this one: to join it, move the data directory away; to \
                 continue with this node's cluster instead, stop the restored one, empty the prefix and start the members again"
            ),
            Self::Moved { url, .. } => format!(
                "the cluster has moved from {store} to {url}: change this node's settings to the new bucket, and restart it"
            ),
            Self::Claimed(ClaimState::Pending) => format!(
                "{store} is claimed for a move, which begins once a voter with these settings reaches a Primary that the \
                 voters can replace. If this node stays without one, start it with its earlier bucket. {without_majority}"
            ),
            Self::Claimed(ClaimState::Destination) => format!(
                "the cluster is moving to {store}, and has not filled it yet. A voter with these settings does that once a \
                 majority of the voters is connected. {without_majority}"
            ),
            Self::Claimed(ClaimState::Outdated) => format!(
                "{store} is claimed for a move, but the cluster has made another since: run `netsy cluster move` again, or \
                 start this node with the cluster's bucket"
            ),
        }
    }
}

/// Decides whether a node's requests reach the bucket.
#[derive(Default)]
pub(crate) struct BucketGuard {
    gate: Arc<Gate>,
    state: Mutex<State>,
    /// The manifest or a registration may have to be written again.
    pub(crate) suspected: Notify,
    /// The object log has lost chunks, so the Primary's next check of the bucket is due.
    pub(crate) damaged: Notify,
}

#[derive(Default)]
struct State {
    is_admitted: bool,
    /// The mismatch and its explanation.
    mismatch: Option<(Mismatch, String)>,
    delegated: Option<(Term, u64)>,
    /// That of this node's newest record (R31).
    destination: Option<Destination>,
    /// The cluster that the record is from.
    cluster_uid: Option<ClusterIdentity>,
}

impl BucketGuard {
    /// How the bucket's `cluster.json` contradicts what is `known` (R19), or the cluster's moves (R31). `fetched` must
    /// come from a read that began after `known` was taken.
    pub(crate) fn judge(&self, known: Option<KnownBucket>, fetched: &Fetched<ClusterManifest>) -> Option<Mismatch> {
        let compared = known.and_then(|known| known.compare_fetched(fetched));
        let holds_other_cluster = compared.as_ref().is_some_and(|mismatch| !mismatch.is_loss());
        if holds_other_cluster {
            return compared;
        }

        let destination = self.destination();
        match fetched {
            Fetched::Claimed(claim, _) => Some(Mismatch::Claimed(self.state_of(claim))),
            Fetched::Intact(manifest, _) => {
                let marked = manifest.moved_to();
                let last_known = manifest.moves().max(Destination::moves(marked.as_ref()));
                let later = destination.filter(|destination| destination.number > last_known && self.is_own(manifest));
                match (later, marked) {
                    (Some(later), _) => Some(Mismatch::left_for(&later)),
                    (None, Some(marked)) => Some(Mismatch::Moved { url: marked.url, is_marked: true }),
                    (None, None) => compared,
                }
            }
            Fetched::Missing | Fetched::Corrupt { .. } => compared,
        }
    }

    pub(crate) fn state_of(&self, claim: &Claim) -> ClaimState {
        match self.destination() {
            Some(destination) if destination.claim == claim.claim => ClaimState::Destination,
            destination if claim.number > Destination::moves(destination.as_ref()) => ClaimState::Pending,
            _ => ClaimState::Outdated,
        }
    }

    /// Whether `manifest` is of the cluster whose record this node holds. The start refuses any other.
    fn is_own(&self, manifest: &ClusterManifest) -> bool {
        manifest.cluster_uid() == self.state.lock().cluster_uid
    }

    pub(crate) fn destination(&self) -> Option<Destination> {
        self.state.lock().destination.clone()
    }

    /// Records the `destination` in the newest record of the cluster with identity `uid`. Returns whether it is new.
    pub(crate) fn set_destination(&self, uid: Option<ClusterIdentity>, destination: Option<Destination>) -> bool {
        let mut state = self.state.lock();
        state.cluster_uid = uid;
        let is_new = state.destination != destination;
        state.destination = destination;
        is_new
    }

    /// Returns a bucket whose requests fail before [`admit`](Self::admit), and during a mismatch.
    pub(crate) fn attach(&self, bucket: Arc<dyn Bucket>) -> Arc<dyn Bucket> {
        self.gate.guard(bucket)
    }

    /// Lets the process use the bucket, either for its startup checks or because it has registered.
    pub(crate) fn admit(&self) {
        self.change(|state| state.is_admitted = true);
    }

    pub(crate) fn is_admitted(&self) -> bool {
        self.state.lock().is_admitted
    }

    /// Records the outcome of a comparison with the bucket at `store`.
    pub(crate) fn set_mismatch(&self, mismatch: Option<Mismatch>, store: &str) {
        let problem = mismatch.as_ref().map(|mismatch| mismatch.explain(store));
        self.change(|state| state.mismatch = mismatch.zip(problem));
    }

    pub(crate) fn mismatch(&self) -> Option<Mismatch> {
        self.state.lock().mismatch.as_ref().map(|(mismatch, _)| mismatch.clone())
    }

    pub(crate) fn problem(&self) -> Option<String> {
        self.state.lock().mismatch.as_ref().map(|(_, problem)| problem.clone())
    }

    /// See [`KnownBucket::delegated`].
    pub(crate) fn delegated(&self) -> Option<(Term, u64)> {
        self.state.lock().delegated
    }

    pub(crate) fn set_delegated(&self, delegated: Option<(Term, u64)>) {
        self.state.lock().delegated = delegated;
    }

    /// Applies `change`, and lets requests reach the bucket only if the process is admitted and no mismatch is known.
    fn change(&self, change: impl FnOnce(&mut State)) {
        let mut state = self.state.lock();
        change(&mut state);
        match &state.mismatch {
            Some((_, problem)) => self.gate.close(problem.clone()),
            None if state.is_admitted => self.gate.open(),
            None => self.gate.close(Gate::UNCHECKED.to_owned()),
        }
    }
}

impl Restriction for BucketGuard {
    fn is_registered(&self) -> bool {
        self.is_admitted()
    }

    fn mismatch_explanation(&self) -> Option<String> {
        self.problem()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_nodes::alone;

    #[tokio::test]
    async fn a_manifest_is_judged_by_its_identity_and_then_by_its_position() {
        let directory = tempfile::tempdir().expect("a directory");
        let node = alone(directory.path(), |_| ()).await;
        let base = node.components.registry.store.newest().expect("a manifest");
        node.finish().await;
        let at = |term, config_version| ClusterManifest { term: Term(term), config_version, ..base.clone() };
        let known = KnownBucket {
            uid: base.cluster_uid(),
            restore_id: None,
            manifest: (Term(5), 10),
            delegated: Some((Term(7), 12)),
        };
        assert_eq!(known.compare(None), Some(Mismatch::Emptied));
        for (term, version, is_old) in [(4, 20, true), (5, 10, true), (7, 11, true), (5, 12, false), (8, 3, false)] {
            let expected = is_old.then_some(Mismatch::RolledBack);
            assert_eq!(known.compare(Some(&at(term, version))), expected, "term {term}, version {version}");
        }
        let mut other = at(9, 20);
        other.set_cluster_uid(ClusterIdentity(1));
        assert_eq!(known.compare(Some(&other)), Some(Mismatch::Unrelated(ClusterIdentity(1))));
        other.set_restored();
        assert_eq!(known.compare(Some(&other)), Some(Mismatch::Replaced));
        let unstarted = ClusterManifest { members: Default::default(), extra: Default::default(), ..at(1, 1) };
        assert_eq!(known.compare(Some(&unstarted)), Some(Mismatch::Replaced));
        let mut own_origin = unstarted;
        own_origin.set_restored();
        let known = KnownBucket { restore_id: own_origin.restore_id(), ..known };
        assert_eq!(known.compare(Some(&own_origin)), Some(Mismatch::RolledBack));
    }
}
