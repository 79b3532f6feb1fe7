//! The creation of a cluster: the Elector writes the first manifest (R1).

use crate::engine::Engine;
use crate::event::BucketResult;
use crate::manifest::{Manifest, default_member_id};
use crate::outbox::Purpose;
use netsy_api::ids::Term;
use std::collections::BTreeMap;

impl Engine {
    /// Handles a missing manifest: the Elector creates the cluster.
    pub(crate) fn on_manifest_absent(&mut self) {
        self.manifest.set_absent(self.now);
        let is_elector = self.failover.lock.held;
        if !is_elector || self.is_creating_cluster() || self.lifecycle.is_stopping() {
            return;
        }

        // The creator is the first Primary and the only voter.
        let term = Term(1);
        self.promise_handler().raise(term);
        let member = default_member_id(&self.config.cluster_id, &self.config.me.node_id);
        let manifest = Manifest {
            cluster_id: self.config.cluster_id.clone(),
            term,
            primary: self.config.me.clone(),
            previous: None,
            released: None,
            voters: vec![self.config.me.voter()],
            quorum: self.config.settings.quorum,
            copies_min: self.config.settings.copies_min.max(1),
            read_lease: Some(self.config.settings.read_lease),
            config_version: 1,
            nonce: self.random.nonce(),
            members: BTreeMap::from([(self.config.me.node_id.clone(), member)]),
            recovered: None,
            kept: None,
        };

        // The write is create-only, so at most one of several creators succeeds (R1).
        let purpose = Purpose::FirstManifest(Box::new(manifest.clone()));
        self.outbox.swap_manifest(purpose, None, manifest, Some(self.config.initial_elections));
    }

    /// Whether this process is writing the first manifest.
    pub(crate) fn is_creating_cluster(&self) -> bool {
        self.outbox.in_flight(|purpose| matches!(purpose, Purpose::FirstManifest(_)))
    }

    /// Handles the result of writing the first manifest. Unless the write succeeded, a read shows who created the
    /// cluster.
    pub(crate) fn on_first_manifest(&mut self, manifest: Manifest, result: BucketResult) {
        self.manifest.creation_in_doubt |= result == BucketResult::Unknown;
        if result == BucketResult::Done {
            self.observe_cluster(self.manifest.replaced_by(manifest, self.config.initial_elections));
        } else {
            self.manifest.refresh(self.now, &mut self.outbox);
        }
    }
}
