//! Whether the cluster is steady, in which case this node uses object storage less often (decision 0029).
//!
//! Only liveness depends on it. Any sign of trouble restores the usual intervals at once.

use crate::config::Millis;
use crate::election::health::BUCKET_TIMEOUT;
use crate::engine::Engine;
use netsy_api::ids::{NodeId, Term};

pub(crate) struct Steadiness {
    /// How long all must be well before the cluster is steady.
    pub(crate) after: Millis,
    disturbed_at: Millis,
    /// The versions of the manifest and of the known nodes at the last check.
    versions: (u64, u64),
}

impl Steadiness {
    pub(crate) fn new(now: Millis, after: Millis) -> Self {
        Self { after, disturbed_at: now, versions: (0, 0) }
    }

    /// Records a fault or a change, which restarts the wait until the cluster counts as steady.
    pub(crate) fn disturb(&mut self, now: Millis) {
        self.disturbed_at = now;
    }

    /// Whether all has been well for long enough to use the bucket less.
    pub(crate) fn is_steady(&self, now: Millis) -> bool {
        now.saturating_sub(self.disturbed_at) >= self.after
    }
}

impl Engine {
    /// Restarts the wait for steadiness after any fault, and after a change of the manifest or of the known nodes.
    pub(crate) fn tick_steadiness(&mut self) {
        let manifest_version = self.manifest.latest().map_or(0, |manifest| manifest.config_version);
        let versions = (manifest_version, self.nodes.version());
        let has_changed = self.steadiness.versions != versions;
        self.steadiness.versions = versions;

        if has_changed || !self.is_all_well() {
            self.steadiness.disturb(self.now);
        }
    }

    /// Whether this node sees no fault in the cluster, and no change of roles.
    fn is_all_well(&self) -> bool {
        let Some(manifest) = self.manifest.latest() else { return false };
        let me = &self.config.me.node_id;

        let leads = self.primary.as_ref().is_some_and(|primary| primary.serves()) && !self.promised_later_term();
        let has_primary = leads || self.hears(manifest.term);
        let has_elector = self.failover.has_elector(self.now, &self.config);
        if !has_primary || !has_elector || self.failover.election.is_some() {
            return false;
        }

        let is_transferring_or_stopping = self.lifecycle.is_stepping_down() || self.nodes.is_stopped(me);
        if self.bucket.is_failing() || is_transferring_or_stopping {
            return false;
        }

        // A voter that has stopped counts as a fault too.
        let voters = manifest.voters.iter().map(|voter| &voter.node_id);
        let mut expected_nodes = self.nodes.running().chain(voters);
        expected_nodes.all(|node| node == me || self.is_peer_well(node, manifest.term))
    }

    /// Whether `node` appears to be healthy, and to take part in `term`.
    fn is_peer_well(&self, node: &NodeId, term: Term) -> bool {
        if self.failover.peers.is_down(node) {
            return false;
        }

        // Only the Elector gets regular reports, so other nodes judge by the connection alone.
        let is_elector = self.failover.lock.held;
        if !is_elector {
            return true;
        }

        let Some((report, received_at)) = self.failover.peers.report_of(node) else { return false };
        let is_fresh = self.now.saturating_sub(*received_at) <= self.config.heartbeat_timeout();
        let follows = report.hears == Some(term);
        let serves_as_primary = report.leads == Some((term, true));
        let reaches_bucket = report.bucket_age.is_some_and(|age| age <= 2 * BUCKET_TIMEOUT);
        is_fresh && (follows || serves_as_primary) && reaches_bucket && !report.stopping
    }
}
