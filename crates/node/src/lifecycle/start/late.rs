//! Registers a node that runs from its disk alone, once the plan of a start allows it (R11).

use super::database::{ClusterBinding, report_backup};
use super::facts::{BucketView, Findings, Inquiry};
use super::owner::OwnerCheck;
use super::plan::{Disk, Owner, Plan};
use super::register::LocalWrites;
use super::{RETRY_PAUSE_MAX, wait_for_storage};
use crate::api::{Components, Node};
use crate::cluster::encryption;
use crate::cluster::manifest_store::ManifestStore;
use crate::error::{Ended, StartError, Unavailable};
use crate::lifecycle::settings::NodeSettings;
use crate::refusal::{Refusal, StartFailure};
use async_trait::async_trait;
use netsy_api::ids::ClusterUid;
use netsy_localdb as localdb;
use netsy_objects::Buckets;
use netsy_objects::object_log::ObjectLog;
use std::sync::atomic::Ordering;

pub(super) struct LateRegistration {
    pub(super) node: Node,
    /// Unlike the node's own, these are not behind the gate.
    pub(super) buckets: Buckets,
    pub(super) identity: localdb::Identity,
    pub(super) settings: NodeSettings,
}

impl LateRegistration {
    pub(super) async fn run(self) {
        // The node is serving, so it outlasts a store that refuses requests, as a registered node does.
        let is_transient = |failure: &StartFailure| match failure {
            StartFailure::Error(StartError::Database(error)) => error.is_transient(),
            StartFailure::Error(error) => error.storage_is_out() || error.is_failed_request(),
            StartFailure::Refused(_) => false,
        };
        while let Err(problem) = wait_for_storage(|| self.attempt(), is_transient).await {
            if !problem.refusal().is_some_and(Refusal::has_remote_owner) {
                return self.node.0.driver.halt(problem.to_string());
            }
            tracing::warn!(event = "prefix_in_use", %problem, "this node uploads nothing, and will try again");
            tokio::time::sleep(RETRY_PAUSE_MAX).await;
        }
    }

    /// Succeeds once the node has registered or ended.
    async fn attempt(&self) -> Result<(), StartFailure> {
        let Components { registry, log_thread, driver, cache, .. } = &*self.node.0;
        let config = &self.settings.config;
        let cache = cache.current().map(|file| file.cache);
        // R28: at a new location, nothing is refilled, and a bucket that lacks anything is refused.
        let has_stayed = cache.as_ref().is_some_and(|cache| cache.is_from(&*self.buckets.control));
        let known = if has_stayed { registry.store.known() } else { None };
        let session = registry.me.session;
        let level = self.settings.feature_level_max;
        let store = ManifestStore::for_process(self.buckets.control.clone(), session, level)
            .guarded(registry.store.guard.clone(), known);
        let log = ObjectLog::new(registry.store.keyring.attach(self.buckets.data.clone()), &config.cluster_id);
        // It has followed its cluster from the cache, so it cannot change to another.
        let binding = ClusterBinding { is_unused: false, ..log_thread.with(|db| ClusterBinding::of(db)).await?? };
        // An earlier attempt may have raised the counter, and its write may have taken effect.
        let identity = localdb::Identity { boot_counter: registry.boot(), ..self.identity.clone() };
        let settings = &self.settings;
        let cache = cache.as_ref();
        let term_starts = self.node.0.local.term_starts.all();
        let inquiry = Inquiry { settings, store: &store, log, cache, identity: Some(identity), binding, term_starts };

        let view = BucketView::read(&store).await?;
        let mut findings = Findings::new(Disk::Serving);
        let mut step = inquiry.gather(&view, &mut findings.facts).await;
        loop {
            step.or_else(|failure| findings.record(failure, &store))?;
            step = match findings.facts.plan() {
                Plan::Register => match self.register(&inquiry, &view).await {
                    Ok(()) => return Ok(()),
                    failed => failed,
                },
                Plan::Challenge => {
                    OwnerCheck::of(&inquiry, &view).challenge().await.map(|()| findings.facts.owner = Owner::Absent)
                }
                Plan::FromDisk | Plan::Wait => return Err(findings.into_obstacle()),
                Plan::Rebuild => {
                    report_backup();
                    let why = "its boot counter is behind its registration".to_owned();
                    driver.end(Unavailable::LeaderChanged, Ended::Rebuild(why));
                    return Ok(());
                }
                Plan::Refuse => {
                    driver.halt(findings.into_obstacle().to_string());
                    return Ok(());
                }
            };
        }
    }

    async fn register(&self, inquiry: &Inquiry<'_>, view: &BucketView) -> Result<(), StartFailure> {
        let Components { registry, driver, .. } = &*self.node.0;
        // After the identity was checked, so that a keyring in use never loads another cluster's key.
        encryption::admit(&registry.store.keyring, view.manifest.as_ref()).await?;
        let registered = inquiry.register(view, &mut self.node.clone()).await;
        inquiry.store.cluster_uid().into_iter().for_each(|uid| registry.store.bind(uid));
        registry.observe_start(registered?);
        driver.registered();
        tracing::info!(event = "registered_late", "this node has registered, and now uses object storage");
        Ok(())
    }
}

#[async_trait]
impl LocalWrites for Node {
    async fn record_uid(&mut self, uid: ClusterUid) -> Result<(), StartError> {
        self.0.log_thread.with(move |db| ClusterBinding::record(db, uid)).await?
    }

    async fn count_start(&mut self) -> Result<u64, StartError> {
        let boot = self.0.log_thread.with(localdb::Writer::count_start).await??;
        self.0.registry.boot.store(boot, Ordering::Release);
        Ok(boot)
    }
}
