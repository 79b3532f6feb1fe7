//! Registration, which a process must complete before it may use the bucket (R11).

use super::database::{ClusterBinding, Database};
use super::facts::StartChecks;
use super::fit::BucketView;
use super::plan::Registered;
use super::{former_vote, owner};
use crate::cluster::manifest::cache::ClusterCache;
use crate::cluster::manifest::store::Swapped;
use crate::cluster::members::registrations::is_outdated;
use crate::error::StartError;
use crate::host::failpoint;
use crate::host::random::{nonce, random_128};
use crate::lifecycle::rules;
use crate::refusal::StartFailure;
use async_trait::async_trait;
use netsy_api::ids::ClusterIdentity;
use netsy_bucket::control::manifest::{Registration, SCHEMA_VERSION};
use netsy_localdb::Identity;

/// The writes of a registration to the local database. Once the node runs, only its log thread can make them.
#[async_trait]
pub(super) trait LocalWrites: Send {
    async fn record_identity(&mut self, uid: ClusterIdentity) -> Result<(), StartError>;
    /// Raises the boot counter, and returns it.
    async fn count_start(&mut self) -> Result<u64, StartError>;
}

#[async_trait]
impl LocalWrites for Database {
    async fn record_identity(&mut self, uid: ClusterIdentity) -> Result<(), StartError> {
        ClusterBinding::record(&mut self.db, uid)?;
        self.binding.uid = Some(uid);
        Ok(())
    }

    async fn count_start(&mut self) -> Result<u64, StartError> {
        self.identity.boot_counter = self.db.count_start()?;
        Ok(self.identity.boot_counter)
    }
}

impl StartChecks<'_> {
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

        // If the bucket has no cluster identity, this writes one: the database's if it has entries, or else a random
        // one.
        let uid = self.resolve_identity(view.uid).await?;
        if self.binding.uid != Some(uid) {
            database.record_identity(uid).await?;
        }

        former_vote::check_renamed(self.settings, store, identity.incarnation).await?;
        let wrapping_keys = self.settings.keys.stored_names().await;

        let mut counted_boot = None;
        loop {
            let (stored, version) = store.registration(&config.node_id).await?.unzip();

            // An earlier round's write may have succeeded without a response, and been changed before it was read back.
            // Its raised boot counter must not make this database look like a backup.
            let is_own_write = stored.as_ref().is_some_and(|stored| {
                rules::is_own_registration(stored, counted_boot, identity.incarnation, store.session)
            });
            let looks_superseded = self.judge(stored.as_ref(), view.manifest.as_ref())? == Registered::Superseded;
            if looks_superseded && !is_own_write {
                return Err(StartError::Behind.into());
            }

            // The counter rises once, and in the database first: an interrupted start then leaves the database ahead of
            // its registration, whereas a backup is behind.
            let boot = match counted_boot {
                Some(boot) => boot,
                None => database.count_start().await?,
            };
            counted_boot = Some(boot);
            failpoint::hit("start.counted");

            let mut registration = self.registration(&identity, boot, stored.as_ref())?;
            registration.set_wrapping_keys(wrapping_keys.clone());
            if let Swapped::Won(_) = store.swap_registration(version.as_ref(), &registration).await? {
                failpoint::hit("start.registered");
                return Ok(registration);
            }
        }
    }

    /// The cluster identity to run with (R13): the identity `stored` in the bucket, or else the first that any node
    /// proposes.
    async fn resolve_identity(&self, mut stored: Option<ClusterIdentity>) -> Result<ClusterIdentity, StartError> {
        loop {
            if let Some(uid) = stored {
                self.store.bind(uid);
                return Ok(uid);
            }

            // A database with entries gets here only if the bucket knows it, so the bucket has merely lost the
            // identity.
            let random_identity = ClusterIdentity(random_128()?);
            let proposed = match self.binding.uid {
                Some(database_identity) if self.binding.has_entries => database_identity,
                _ => random_identity,
            };

            stored = match self.store.propose_identity(proposed).await? {
                Swapped::Won(_) => Some(proposed),
                Swapped::Lost => self.store.read_identity().await?,
            };
        }
    }

    /// Builds this process's registration, which replaces what is `stored` under the node's name.
    fn registration(
        &self,
        identity: &Identity,
        boot: u64,
        stored: Option<&Registration>,
    ) -> Result<Registration, StartError> {
        let settings = self.settings;
        let config = &settings.config;
        let store = self.store;

        // The extra fields, such as the member's role, carry over from the newest earlier registration.
        let cached = self.cache.and_then(ClusterCache::own).filter(|cached| cached.node_id == config.node_id);
        let earlier = match (stored, cached) {
            (Some(stored), Some(cached)) if is_outdated(stored, cached) => Some(cached),
            // The bucket has lost the registration, but a database with entries is still the same member.
            (None, _) if self.binding.has_entries => cached,
            _ => stored,
        };

        let mut registration = Registration {
            schema_version: SCHEMA_VERSION,
            cluster_id: config.cluster_id.clone(),
            node_id: config.node_id.clone(),
            incarnation: identity.incarnation,
            boot,
            stopped: false,
            client_urls: config.advertise_client.clone(),
            peer_urls: config.advertise_peer.clone(),
            version: env!("CARGO_PKG_VERSION").to_string(),
            nonce: nonce()?,
            extra: earlier.map(|earlier| earlier.extra.clone()).unwrap_or_default(),
        };

        // A replaced database's boot counter is kept, so that a backup of that database is still exposed (R24).
        if let Some(stored) = stored {
            registration.set_replaced(stored, &store.voters());
        }

        registration.set_feature_level_max(store.feature_level_max);
        registration.set_session(store.session);
        registration.set_probed(&store.describe());
        registration.set_probed_endpoint(&store.bucket.endpoint());
        registration.set_stated_durability(settings.stated_durability);
        registration.set_trusted_cas(&settings.trusted_cas);
        if let Some(lock_file_id) = owner::lock_file_id(&config.data_dir) {
            registration.set_place(lock_file_id);
        }

        // In etcd mode, an existing member takes its name from this process's flags.
        if let Some(flags) = &settings.member
            && earlier.is_some()
        {
            flags.join.rename(&mut registration);
        }
        Ok(registration)
    }
}
