//! Whether the cluster is steady, in which case this node uses object storage less often (decision 0029).
//!
//! Only liveness depends on it. Any sign of trouble restores the usual intervals at once.

use crate::config::Millis;
use crate::election::health::STORE_TIMEOUT;
use crate::engine::Engine;
use crate::message::NodeReport;
use netsy_api::ids::NodeId;

pub(crate) struct Steadiness {
    /// How long all must be well before the cluster is steady. `None` below feature level 2, where another node may
    /// mistake a lock that is rarely renewed for an abandoned one.
    pub(crate) after: Option<Millis>,
    disturbed_at: Millis,
    /// The versions of the manifest and of the known nodes at the last check.
    versions: (u64, u64),
}

impl Steadiness {
    pub(crate) fn new(now: Millis) -> Self {
        Self { after: None, disturbed_at: now, versions: (0, 0) }
    }

    pub(crate) fn disturb(&mut self, now: Millis) {
        self.disturbed_at = now;
    }

    pub(crate) fn is_steady(&self, now: Millis) -> bool {
        self.after.is_some_and(|after| now.saturating_sub(self.disturbed_at) >= after)
    }

    pub(crate) fn has_level_2(&self) -> bool {
        self.after.is_some()
    }
}

impl Engine {
    pub(crate) fn tick_steadiness(&mut self) {
        let versions = (self.manifest.latest().map_or(0, |manifest| manifest.config_version), self.nodes.version());
        if std::mem::replace(&mut self.steadiness.versions, versions) != versions || !self.is_all_well() {
            self.steadiness.disturb(self.now);
        }
    }

    fn is_all_well(&self) -> bool {
        let Some(manifest) = self.manifest.latest() else { return false };
        let peers = &self.failover.peers;
        let me = &self.config.me.node_id;
        let reports_well = |(report, at): &(NodeReport, Millis)| {
            let has_role = report.hears == Some(manifest.term) || report.leads == Some((manifest.term, true));
            let reaches_store = report.store_age.is_some_and(|age| age <= 2 * STORE_TIMEOUT);
            has_role
                && reaches_store
                && !report.stopping
                && self.now.saturating_sub(*at) <= self.config.heartbeat_timeout()
        };
        // Only the Elector gets regular reports.
        let is_well = |node: &NodeId| {
            node == me
                || !peers.is_down(node) && (!self.failover.lock.held || peers.report_of(node).is_some_and(reports_well))
        };
        let serves = self.primary.as_ref().is_some_and(|primary| primary.serves()) && !self.promised_later_term();
        (serves || self.hears(manifest.term))
            && self.failover.has_elector(self.now, &self.config)
            && self.failover.election.is_none()
            && !self.store.is_failing()
            && !self.lifecycle.is_stepping_down()
            && !self.nodes.is_stopped(me)
            && self.nodes.running().chain(manifest.voters.iter().map(|voter| &voter.node_id)).all(is_well)
    }
}
