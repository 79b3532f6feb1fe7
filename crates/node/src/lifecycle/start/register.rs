//! Registration, which a process must complete before it may use the bucket (R11).

use super::database::{ClusterBinding, Database};
use super::facts::{BucketView, Inquiry};
use super::plan::Registered;
use super::{former_vote, owner};
use crate::cluster::cache::ClusterCache;
use crate::cluster::manifest_store::Swapped;
use crate::cluster::registrations::is_outdated;
use crate::error::StartError;
use crate::host::failpoint;
use crate::host::random::{nonce, random_128};
use crate::lifecycle::rules;
use crate::refusal::StartFailure;
use async_trait::async_trait;
use netsy_api::ids::ClusterUid;
use netsy_localdb::Identity;
use netsy_objects::manifest::{Registration, SCHEMA_VERSION};

/// The writes of a registration to the local database. Once the node runs, only its log thread can make them.
#[async_trait]
pub(super) trait LocalWrites: Send {
    async fn record_uid(&mut self, uid: ClusterUid) -> Result<(), StartError>;
    /// Raises the boot counter, and returns it.
    async fn count_start(&mut self) -> Result<u64, StartError>;
}

#[async_trait]
impl LocalWrites for Database {
    async fn record_uid(&mut self, uid: ClusterUid) -> Result<(), StartError> {
        ClusterBinding::record(&mut self.db, uid).map(|()| self.binding.uid = Some(uid))
    }

    async fn count_start(&mut self) -> Result<u64, StartError> {
        self.identity.boot_counter = self.db.count_start()?;
        Ok(self.identity.boot_counter)
    }
}

impl Inquiry<'_> {
    /// Binds the database to the cluster, raises its boot counter, and writes the registration, which it returns. Fails with
    /// [`StartError::Behind`] if another process has superseded the database since the facts were gathered.
    pub(super) async fn register(
        &self,
        view: &BucketView,
        database: &mut dyn LocalWrites,
    ) -> Result<Registration, StartFailure> {
        let store = self.store;
        let config = &self.settings.config;
        let identity = self.identity.clone().ok_or(StartError::Behind)?;
        let uid = self.settle_uid(view.uid).await?;
        if self.binding.uid != Some(uid) {
            database.record_uid(uid).await?;
        }
        let mut counted = None;
        former_vote::check_renamed(self.settings, store, identity.incarnation).await?;
        let wrapping_keys = self.settings.keys.stored_names().await;
        loop {
            let (found, version) = store.registration(&config.node_id).await?.unzip();
            // An earlier attempt may have succeeded without a response, and been changed before it was read back.
            let is_own = found
                .as_ref()
                .is_some_and(|r| rules::is_own_registration(r, counted, identity.incarnation, store.session));
            if self.judge(found.as_ref(), view.manifest.as_ref())? == Registered::Superseded && !is_own {
                return Err(StartError::Behind.into());
            }
            let boot = match counted {
                Some(boot) => boot,
                None => *counted.insert(database.count_start().await?),
            };
            failpoint::hit("start.counted");
            let mut registration = self.registration(&identity, boot, found.as_ref())?;
            registration.set_wrapping_keys(wrapping_keys.clone());
            if let Swapped::Won(_) = store.swap_registration(version.as_ref(), &registration).await? {
                failpoint::hit("start.registered");
                return Ok(registration);
            }
        }
    }

    /// R13: the identity to run with. It is the one that was `found`, or else the first that any node proposes.
    async fn settle_uid(&self, mut found: Option<ClusterUid>) -> Result<ClusterUid, StartError> {
        loop {
            if let Some(uid) = found {
                self.store.bind(uid);
                return Ok(uid);
            }
            // A bucket that knows this database has merely lost the identity.
            let uid = self.binding.uid.filter(|_| self.binding.has_entries).unwrap_or(ClusterUid(random_128()?));
            found = match self.store.propose_identity(uid).await? {
                Swapped::Won(_) => Some(uid),
                Swapped::Lost => self.store.read_identity().await?,
            };
        }
    }

    /// The registration that replaces `found`.
    fn registration(
        &self,
        own: &Identity,
        boot: u64,
        found: Option<&Registration>,
    ) -> Result<Registration, StartError> {
        let settings = self.settings;
        let config = &self.settings.config;
        let store = self.store;
        let cached = self.cache.and_then(ClusterCache::own).filter(|own| own.node_id == config.node_id);
        // The bucket may have lost it, but a database with entries is still the same member.
        let earlier = match (found, cached) {
            (Some(found), Some(cached)) if is_outdated(found, cached) => Some(cached),
            (None, _) if self.binding.has_entries => cached,
            _ => found,
        };
        let mut registration = Registration {
            schema_version: SCHEMA_VERSION,
            cluster_id: config.cluster_id.clone(),
            node_id: config.node_id.clone(),
            incarnation: own.incarnation,
            boot,
            stopped: false,
            client_urls: config.advertise_client.clone(),
            peer_urls: config.advertise_peer.clone(),
            version: env!("CARGO_PKG_VERSION").to_string(),
            nonce: nonce()?,
            extra: earlier.map(|earlier| earlier.extra.clone()).unwrap_or_default(),
        };
        if let Some(found) = found {
            registration.set_replaced(found, &store.voters());
        }
        registration.set_feature_level_max(store.feature_level_max);
        registration.set_session(store.session);
        registration.set_probed(&store.describe());
        registration.set_probed_endpoint(&store.bucket.endpoint());
        registration.set_trusted_cas(&settings.trusted_cas);
        if let Some(place) = owner::place(&config.data_dir) {
            registration.set_place(place);
        }
        if let (Some(flags), Some(_)) = (&settings.member, earlier) {
            flags.join.rename(&mut registration);
        }
        Ok(registration)
    }
}
