//! Registers a node that runs from its disk alone, once the plan of a start allows it (R11).

use super::database::{ClusterBinding, report_backup};
use super::facts::{Assessment, StartChecks};
use super::fit::BucketView;
use super::owner::OwnerCheck;
use super::plan::{Disk, Owner, StartPlan};
use super::register::LocalWrites;
use super::{RETRY_PAUSE_MAX, wait_for_bucket};
use crate::cluster::encryption;
use crate::cluster::manifest::store::ManifestStore;
use crate::error::{Ended, StartError, Unavailable};
use crate::handle::{Components, Node};
use crate::lifecycle::settings::NodeSettings;
use crate::refusal::{Refusal, StartFailure};
use async_trait::async_trait;
use netsy_api::ids::ClusterIdentity;
use netsy_bucket::log::ObjectLog;
use netsy_localdb as localdb;
use netsy_objects::Buckets;
use std::sync::atomic::Ordering;

pub(super) struct LateRegistration {
    pub(super) node: Node,
    /// Unlike the node's own handles, these bypass the gate that blocks an unregistered node's requests.
    pub(super) buckets: Buckets,
    pub(super) identity: localdb::Identity,
    pub(super) settings: NodeSettings,
}

impl LateRegistration {
    /// Keeps trying to register a node that started without the bucket. Halts the node after a permanent failure.
    pub(super) async fn run(self) {
        // The node is serving, so it outlasts a store that refuses requests, as a registered node does.
        let is_transient = |failure: &StartFailure| match failure {
            StartFailure::Error(StartError::Database(error)) => error.is_transient(),
            StartFailure::Error(error) => error.bucket_is_out() || error.is_failed_request(),
            StartFailure::Refused(_) => false,
        };

        while let Err(problem) = wait_for_bucket(|| self.attempt(), is_transient).await {
            // An unreachable live cluster that has this node's name or the prefix may yet stop or become reachable.
            let has_remote_owner = problem.refusal().is_some_and(Refusal::has_remote_owner);
            if !has_remote_owner {
                return self.node.components.driver.halt(problem.to_string());
            }

            tracing::warn!(event = "prefix_in_use", %problem, "this node uploads nothing, and will try again");
            tokio::time::sleep(RETRY_PAUSE_MAX).await;
        }
    }

    /// Makes the checks of a start for a node that already runs from its disk. Succeeds once the node has registered or
    /// ended.
    async fn attempt(&self) -> Result<(), StartFailure> {
        let Components { registry, log_thread, local, cache, .. } = &*self.node.components;
        let settings = &self.settings;
        let cache = cache.current().map(|file| file.cache);
        let cache = cache.as_ref();

        // A mismatch with what is `known` leads to a refill, which R28 allows only where the node last registered. At a
        // new location, the checks instead refuse a bucket that lacks anything.
        let is_same_location = cache.is_some_and(|cache| cache.is_from(&*self.buckets.control));
        let known = if is_same_location { registry.store.known() } else { None };
        let control = self.buckets.control.clone();
        let store = ManifestStore::for_process(control, registry.me.session, settings.feature_level_max)
            .guarded(registry.store.guard.clone(), known);
        let log = ObjectLog::new(registry.store.keyring.attach(self.buckets.data.clone()), &settings.config.cluster_id);

        // The node has already followed its cluster, so even an empty database cannot change to another cluster.
        let binding = ClusterBinding { is_unused: false, ..log_thread.with(|db| ClusterBinding::of(db)).await?? };

        // An earlier attempt may have raised the boot counter, and its registration may have been stored.
        let identity = localdb::Identity { boot_counter: registry.boot(), ..self.identity.clone() };

        let term_starts = local.term_starts.all();
        let checks =
            StartChecks { settings, store: &store, log, cache, identity: Some(identity), binding, term_starts };
        self.follow_plan(&checks).await
    }

    /// Gathers the facts and follows their plan. A failed step becomes a fact for the next plan. Succeeds once the
    /// running node has registered or ended, and fails if it stays unregistered.
    async fn follow_plan(&self, checks: &StartChecks<'_>) -> Result<(), StartFailure> {
        let driver = &self.node.components.driver;
        let store = checks.store;

        let view = BucketView::read(store).await?;
        let mut assessment = Assessment::new(Disk::Serving);
        if let Err(failure) = checks.gather(&view, &mut assessment.facts).await {
            assessment.record(failure, store)?;
        }

        loop {
            match assessment.facts.plan() {
                StartPlan::Register => match self.register(checks, &view).await {
                    Ok(()) => return Ok(()),
                    Err(failure) => assessment.record(failure, store)?,
                },
                // A challenge succeeds if no other live process has this node's name or the prefix.
                StartPlan::Challenge => match OwnerCheck::of(checks, &view).challenge().await {
                    Ok(()) => assessment.facts.owner = Owner::Absent,
                    Err(failure) => assessment.record(failure, store)?,
                },
                StartPlan::FromDisk | StartPlan::Wait | StartPlan::ReadAgain => return Err(assessment.into_obstacle()),
                StartPlan::Rebuild => {
                    report_backup();
                    let why = "its boot counter is behind its registration".to_owned();
                    driver.end(Unavailable::LeaderChanged, Ended::Rebuild(why));
                    return Ok(());
                }
                StartPlan::Refuse | StartPlan::RefuseUpgrade => {
                    driver.halt(assessment.into_obstacle().to_string());
                    return Ok(());
                }
            }
        }
    }

    /// Writes the registration, and lets the running node use the bucket.
    async fn register(&self, checks: &StartChecks<'_>, view: &BucketView) -> Result<(), StartFailure> {
        let Components { registry, driver, .. } = &*self.node.components;

        // The cluster's identity has been checked by now, so the keyring in use never loads another cluster's key.
        encryption::admit(&registry.store.keyring, view.manifest.as_ref()).await?;

        // Even a failed registration may have settled the cluster's identity, which the running node must then share.
        let registered = checks.register(view, &mut self.node.clone()).await;
        if let Some(uid) = checks.store.cluster_uid() {
            registry.store.bind(uid);
        }

        registry.observe_start(registered?);
        driver.registered();
        tracing::info!(event = "registered_late", "this node has registered, and now uses object storage");
        Ok(())
    }
}

#[async_trait]
impl LocalWrites for Node {
    async fn record_identity(&mut self, uid: ClusterIdentity) -> Result<(), StartError> {
        self.components.log_thread.with(move |db| ClusterBinding::record(db, uid)).await?
    }

    async fn count_start(&mut self) -> Result<u64, StartError> {
        let boot = self.components.log_thread.with(localdb::Writer::count_start).await??;
        self.components.registry.boot.store(boot, Ordering::Release);
        Ok(boot)
    }
}
