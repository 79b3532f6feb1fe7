//! This node's view of the manifest, and how it learns of new terms (R1).

use crate::command::BucketCall;
use crate::config::{Config, Millis};
use crate::delegation::Elections;
use crate::engine::Engine;
use crate::event::{BucketResult, ClusterState};
use crate::manifest::{Manifest, ProcessId};
use crate::outbox::{Outbox, Purpose};
use netsy_api::destination::Destination;
use netsy_api::ids::Term;
use netsy_mutants::{Mutant, is_mutant};

/// A manifest read without a response after this long may have stalled, so another may start alongside it.
pub(crate) const READ_STALLED: Millis = 500;
const REFRESH_INTERVAL: Millis = 2_000;
const REFRESH_RETRY: Millis = 300;

/// The result of a `ReadManifest`.
#[allow(clippy::large_enum_variant)] // Few exist at a time.
pub(crate) enum ManifestRead {
    Found(ClusterState),
    Absent,
    Failed,
}

impl ManifestRead {
    pub(crate) fn manifest(&self) -> Option<&Manifest> {
        if let Self::Found(state) = self { Some(&state.manifest) } else { None }
    }
}

impl From<BucketResult> for ManifestRead {
    fn from(result: BucketResult) -> Self {
        match result {
            BucketResult::Manifest(Some(manifest)) => {
                Self::Found(ClusterState { manifest, elections: Elections::Bucket, moved_here: None })
            }
            BucketResult::Manifest(None) => Self::Absent,
            _ => Self::Failed,
        }
    }
}

#[derive(Default)]
pub(crate) struct ManifestView {
    latest: Option<Manifest>,
    /// The setting of `latest`.
    elections: Elections,
    /// The move that `latest` records.
    moved_here: Option<Destination>,
    /// When `latest`, or the absence of a manifest, was last confirmed.
    confirmed_at: Millis,
    next_refresh: Millis,
    refresh_sent: Millis,
    /// A term that was reported after the read in flight started, and that this read may therefore miss.
    pending_term: Option<Term>,
    /// The greatest reported term for which a read has started since the report.
    refreshed_term: Term,
    /// This process wrote a first manifest with an unknown outcome. The write may still take effect.
    pub(crate) creation_in_doubt: bool,
    /// The greatest term in the object log that deposed this process. It can exceed the term of a recreated manifest.
    pub(crate) logged_term: Term,
}

impl ManifestView {
    pub(crate) fn new(now: Millis) -> Self {
        Self { next_refresh: now, refresh_sent: now, ..Self::default() }
    }

    /// The newest manifest that this process read or wrote.
    pub(crate) fn latest(&self) -> Option<&Manifest> {
        self.latest.as_ref()
    }

    pub(crate) fn elections(&self) -> Elections {
        self.elections
    }

    pub(crate) fn moved_here(&self) -> Option<&Destination> {
        self.moved_here.as_ref()
    }

    /// How often the cluster had moved when it began to use this process's bucket (R31). 0 until a manifest was read.
    pub(crate) fn moves(&self) -> u64 {
        Destination::moves(self.moved_here())
    }

    /// The bucket's state after this process has written `manifest`.
    pub(crate) fn replaced_by(&self, manifest: Manifest, elections: Elections) -> ClusterState {
        ClusterState { manifest, elections, moved_here: self.moved_here.clone() }
    }

    pub(crate) fn is_behind(&self, term: Term) -> bool {
        self.latest.as_ref().is_none_or(|manifest| manifest.term < term)
    }

    pub(crate) fn confirmed_after(&self, time: Millis) -> bool {
        self.confirmed_at > time
    }

    /// Like [`confirmed_after`](Self::confirmed_after), but includes a response within the same millisecond.
    pub(crate) fn confirmed_since(&self, time: Millis) -> bool {
        self.confirmed_at >= time
    }

    pub(crate) fn set_absent(&mut self, now: Millis) {
        self.latest = None;
        self.confirmed_at = now;
    }

    /// Adopts `state`. Returns false, and changes nothing, if a newer one is already known.
    pub(crate) fn update(&mut self, now: Millis, state: ClusterState) -> bool {
        let ClusterState { manifest, elections, moved_here } = state;
        if self
            .latest
            .as_ref()
            .is_some_and(|known| (known.term, known.config_version) > (manifest.term, manifest.config_version))
        {
            return false;
        }
        self.confirmed_at = now;
        self.latest = Some(manifest);
        self.elections = elections;
        self.moved_here = moved_here;
        true
    }

    /// The periodic read also probes object storage: a Primary that cannot reach it yields to a node that can
    /// (section 4).
    pub(crate) fn tick(&mut self, now: Millis, outbox: &mut Outbox) {
        if now >= self.next_refresh {
            self.refresh(now, outbox);
        }
    }

    /// Reads the manifest, unless a read is in flight and has not stalled.
    pub(crate) fn refresh(&mut self, now: Millis, outbox: &mut Outbox) {
        self.next_refresh = now + if self.latest.is_none() { READ_STALLED } else { REFRESH_INTERVAL };
        if now >= self.refresh_sent + READ_STALLED || !outbox.in_flight(|p| matches!(p, Purpose::RefreshManifest)) {
            self.refresh_sent = now;
            if let Some(term) = self.pending_term.take() {
                self.refreshed_term = self.refreshed_term.max(term);
            }
            outbox.call_bucket(Purpose::RefreshManifest, BucketCall::ReadManifest);
        }
    }

    /// Refreshes after a report that `term` exists. A read already in flight may miss that term, so a second read
    /// follows it at once. That happens once per term, because a third read would show no more than the second.
    pub(crate) fn refresh_for(&mut self, now: Millis, term: Term, outbox: &mut Outbox) {
        if term > self.refreshed_term {
            self.pending_term = self.pending_term.max(Some(term));
        }
        self.refresh(now, outbox);
        if self.is_behind(term) {
            // The cluster may be waiting for this node to lead.
            self.next_refresh = now + READ_STALLED;
        }
    }

    /// Starts the second read of [`refresh_for`](Self::refresh_for) if the first one missed the term.
    pub(crate) fn refresh_if_behind(&mut self, now: Millis, outbox: &mut Outbox) {
        let Some(term) = self.pending_term else { return };
        if self.is_behind(term) {
            self.refresh(now, outbox);
        } else {
            self.pending_term = None;
        }
    }

    fn retry_soon(&mut self, now: Millis) {
        self.next_refresh = self.next_refresh.min(now + REFRESH_RETRY);
    }
}

/// R1: whether the manifest names this process as the Primary. A term belongs to one session.
fn names_this_process(primary: &ProcessId, last_led: Term, config: &Config) -> bool {
    if is_mutant(Mutant::ResumeTerm) && last_led == Term(0) {
        return primary.node_id == config.me.node_id;
    }
    *primary == config.me
}

impl Engine {
    pub(crate) fn observe_read(&mut self, read: ManifestRead) {
        match read {
            ManifestRead::Found(state) => self.observe_cluster(state),
            ManifestRead::Absent => self.on_manifest_absent(),
            ManifestRead::Failed => self.manifest.retry_soon(self.now),
        }
    }

    /// Acts on a manifest of a new term, which keeps the setting of the one that it replaces.
    pub(crate) fn observe_manifest(&mut self, manifest: Manifest) {
        self.observe_cluster(self.manifest.replaced_by(manifest, self.manifest.elections));
    }

    /// Acts on a manifest that this process read, or wrote with a certain outcome (R1).
    pub(crate) fn observe_cluster(&mut self, state: ClusterState) {
        let term = state.manifest.term;
        let primary = state.manifest.primary.clone();
        let is_new_term = self.manifest.latest().is_some_and(|known| known.term < term);
        // Only a manifest older than the known manifest is ignored. Reading the same manifest again continues below.
        if !self.manifest.update(self.now, state) {
            return;
        }
        if is_new_term {
            // Give this Primary time to take over, whichever node elected it.
            self.failover.peers.elected(self.now);
            self.failover.peers.quiet(self.now);
        }
        if self.primary.as_ref().is_some_and(|p| p.term < term) {
            self.step_down();
        }
        // The manifest refutes any report of a later term, for which uploads were paused.
        if let Some(primary) = self.primary.as_mut().filter(|p| p.term == term) {
            primary.uploads_paused_until = 0;
        }
        let is_elected = names_this_process(&primary, self.lifecycle.last_led, &self.config);
        // R2: a term below the promise must not start.
        if is_elected && self.primary.is_none() && term > self.lifecycle.last_led && self.log.promised() <= term {
            self.take_over();
        }
        // If the term is the newest known, a replica starts to follow its Primary.
        self.observe_primary(term, primary);
    }

    /// Follows the Primary of `term`, as a manifest or a peer reports it, if that term is the newest known.
    pub(crate) fn observe_primary(&mut self, term: Term, primary: ProcessId) {
        let newer = self.replica.target.as_ref().is_none_or(|(known, _)| *known < term);
        if newer {
            // Only a term that exists is reported (R1), so this process is deposed even if it cannot read the manifest.
            if self.primary.as_ref().is_some_and(|p| p.term < term) && primary != self.config.me {
                self.step_down();
            }
            self.nodes.look_up(self.now, &primary.node_id);
            self.replica.target = Some((term, primary));
            // The back-off built up against the old Primary must not delay following the new one.
            self.replica.retry_at = self.now;
            self.replica.backoff = 0;
            self.replica.leave_old_primary(term, &mut self.outbox);
            self.replica_handler().tick();
        }
    }
}
