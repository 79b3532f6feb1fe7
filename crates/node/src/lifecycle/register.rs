//! Registration, which a process must complete before it may act (R11).

use super::identity::check_known;
use super::settings::NodeSettings;
use super::unregistered::own_cache;
use super::{former_vote, rules, takeover};
use crate::cluster::cache::ClusterCache;
use crate::cluster::manifest_store::{ManifestStore, Swapped};
use crate::error::StartError;
use crate::host::failpoint;
use crate::host::random::nonce;
use netsy_api::ids::Incarnation;
use netsy_localdb as localdb;
use netsy_objects::manifest::{Registration, SCHEMA_VERSION};
use netsy_objects::member::Membership;

/// How the local database compares with the node's registration (R11).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Boot {
    /// The database is this node's newest, or the node is new.
    Current,
    /// The database is older than its registration: a restored backup, which has forgotten promises and receipts.
    Behind,
}

/// Compares the database, as the previous start left it, with the registration.
///
/// The boot counter is raised in the database first, so a database that is ahead of its registration only had an
/// interrupted start.
///
/// If another incarnation is registered, the counters are not comparable, and the manifest may still name this database
/// as a voter. Only a database that this start created is then certain to be new. Even one that has never been started
/// may be a copy of one that was started later.
pub(crate) fn boot_state(registered: Option<&Registration>, identity: &localdb::Identity) -> Boot {
    match registered {
        Some(r) if r.incarnation == identity.incarnation && rules::is_backup(identity.boot_counter, r.boot) => {
            Boot::Behind
        }
        Some(r) if r.incarnation != identity.incarnation && !identity.created => Boot::Behind,
        _ => Boot::Current,
    }
}

/// R19: whether a rollback or a late write has brought back `stored` in place of the registration of a voting `database`.
async fn has_returned(
    store: &ManifestStore,
    cache: Option<&ClusterCache>,
    stored: &Registration,
    database: Incarnation,
) -> Result<bool, StartError> {
    Ok(cache.is_some_and(|cache| cache.outdates(stored, database))
        && store.read().await?.is_some_and(|manifest| manifest.voters.iter().any(|v| v.incarnation == database)))
}

/// Compares the boot counter with the registration, then raises it, in the database first (R11). Returns what it wrote.
pub(crate) async fn register(
    store: &ManifestStore,
    settings: &NodeSettings,
    identity: &localdb::Identity,
    db: &mut localdb::Writer,
) -> Result<Registration, StartError> {
    let has_entries = db.end() != localdb::LogEnd::EMPTY;
    register_with(store, settings, identity, has_entries, || std::future::ready(db.count_start().map_err(Into::into)))
        .await
}

/// Like [`register`], for a database that the caller reaches only through `count_start`.
pub(super) async fn register_with<F: Future<Output = Result<u64, StartError>>>(
    store: &ManifestStore,
    settings: &NodeSettings,
    identity: &localdb::Identity,
    has_entries: bool,
    mut count_start: impl FnMut() -> F,
) -> Result<Registration, StartError> {
    let config = &settings.config;
    let mut identity = identity.clone();
    let (mut counted, mut tried) = (None, None);
    if !rules::compares_boot_first() {
        identity.boot_counter = *counted.insert(count_start().await?);
    }
    let identity = &identity;
    if !identity.created {
        former_vote::check_renamed(settings, store, identity.incarnation).await?;
    }
    let wrapping_keys = settings.keys.stored_names().await;
    let cache = own_cache(config).await?;
    loop {
        let (mut found, version) = store.registration(&config.node_id).await?.unzip();
        if let Some(other) = found.as_ref().filter(|r| !identity.created && r.incarnation != identity.incarnation)
            && has_returned(store, cache.as_ref(), other, identity.incarnation).await?
        {
            found = None;
        }
        if found.is_none() && has_entries {
            check_known(store, config, identity.incarnation).await?;
        }
        if found.as_ref().is_some_and(Registration::is_removed) {
            return Err(StartError::Config(format!(
                "node {}: the member has been permanently removed from the cluster: to join again, run `etcdctl member add` \
                 and empty the data directory",
                config.node_id
            )));
        }
        // An earlier attempt may have succeeded without a response, and been marked as stopped before it was read back.
        let is_own = found.as_ref().is_some_and(|r| rules::is_own_registration(r.nonce, tried));
        // Check again after a lost swap: a process started on a copy of the database may have registered meanwhile.
        if !is_own && boot_state(found.as_ref(), identity) == Boot::Behind {
            return Err(StartError::Behind);
        }
        let boot = match counted {
            Some(boot) => boot,
            None => *counted.insert(count_start().await?),
        };
        failpoint::hit("start.counted");
        let earlier = match &found {
            Some(found) => Some(cache.as_ref().map_or(found, |cache| cache.latest(found))),
            // The bucket has lost it, but the node is still the same member.
            None if has_entries || version.is_some() => cache.as_ref().and_then(ClusterCache::own),
            None => None,
        };
        let is_member = earlier.is_some();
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
        if let Some(found) = &found {
            registration.set_replaced(found);
        }
        registration.set_feature_level_max(store.feature_level_max);
        registration.set_session(store.session);
        registration.set_probed(&store.describe());
        registration.set_trusted_cas(&settings.trusted_cas);
        registration.set_wrapping_keys(wrapping_keys.clone());
        if let Some(place) = takeover::place(&config.data_dir) {
            registration.set_place(place);
        }
        if let Some(name) = settings.member_name.clone().filter(|_| is_member) {
            registration.set_membership(&Membership { name, ..registration.membership().unwrap_or_default() });
        }
        tried = Some(registration.nonce);
        if let Swapped::Won(_) = store.swap_registration(version.as_ref(), &registration).await? {
            failpoint::hit("start.registered");
            return Ok(registration);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::control::mark_stopped;
    use crate::config::NodeConfig;
    use netsy_api::ids::{LogIndex, NodeId, Nonce, Position, Revision, Session, Term, UnixMillis};
    use netsy_api::log::{Entry, Mutation};
    use netsy_objects::fault::{BucketFault, BucketOp, FaultBucket};
    use netsy_objects::manifest::{ClusterManifest, Extra, PrimaryId, VoterId};
    use std::collections::BTreeMap;
    use std::sync::Arc;
    use std::time::Duration;

    fn registration(incarnation: u128, boot: u64) -> Registration {
        Registration {
            schema_version: SCHEMA_VERSION,
            cluster_id: "c".into(),
            node_id: NodeId::new("n").expect("valid"),
            incarnation: Incarnation(incarnation),
            boot,
            stopped: false,
            client_urls: vec![],
            peer_urls: vec![],
            version: String::new(),
            nonce: Nonce(1),
            extra: Default::default(),
        }
    }

    #[test]
    fn a_database_behind_its_registration_is_a_restored_backup() {
        // A restored VM snapshot or backup keeps its incarnation but has forgotten promises and receipts. Only the boot
        // counter reveals it (R11).
        let identity = |incarnation, boot_counter| localdb::Identity {
            cluster_id: "c".into(),
            incarnation: Incarnation(incarnation),
            boot_counter,
            promised_term: Term(0),
            created: false,
        };
        let new = localdb::Identity { created: true, ..identity(1, 0) };
        assert_eq!(boot_state(None, &identity(1, 0)), Boot::Current);
        assert_eq!(boot_state(Some(&registration(1, 4)), &identity(1, 4)), Boot::Current);
        assert_eq!(boot_state(Some(&registration(1, 4)), &identity(1, 5)), Boot::Current, "a start that was cut short");
        assert_eq!(boot_state(Some(&registration(1, 5)), &identity(1, 4)), Boot::Behind);
        assert_eq!(boot_state(Some(&registration(1, 9)), &identity(1, 5)), Boot::Behind);
        assert_eq!(boot_state(Some(&registration(2, 9)), &new), Boot::Current, "a wiped node");
        // Found by simulator seed 71067.
        assert_eq!(boot_state(Some(&registration(2, 1)), &identity(1, 3)), Boot::Behind, "of before the wipe");
        // Found by seed 1795995519689: a copy from before the first start, of a database that has voted since.
        assert_eq!(boot_state(Some(&registration(2, 1)), &identity(1, 0)), Boot::Behind, "of before the first start");
    }

    fn open(config: &NodeConfig) -> (localdb::Writer, localdb::Readers, localdb::Identity) {
        localdb::LocalDb::open(&config.data_dir, &localdb::OpenOptions::new("c")).expect("open")
    }

    fn copy_files(from: &std::path::Path, to: &std::path::Path) {
        std::fs::create_dir_all(to).expect("a directory");
        for file in std::fs::read_dir(from).expect("a directory") {
            let file = file.expect("file");
            std::fs::copy(file.path(), to.join(file.file_name())).expect("copy");
        }
    }

    #[tokio::test]
    async fn a_database_with_entries_that_the_bucket_does_not_know_is_refused() {
        let directory = tempfile::tempdir().expect("a directory");
        let bucket = async |name: &str| {
            let storage = netsy_objects::StorageConfig::file(directory.path().join(name));
            ManifestStore::new(netsy_objects::open(&storage).await.expect("a bucket").control)
        };
        let (own, other) = (bucket("own").await, bucket("other").await);
        let config = crate::config::tests::config(&directory.path().join("node"));
        let start = async |store: &ManifestStore, config: &NodeConfig| {
            let (mut db, _readers, identity) = open(config);
            register(store, &NodeSettings::new(config.clone()), &identity, &mut db).await.map(|own| own.boot)
        };
        assert_eq!(start(&own, &config).await.expect("the first start"), 1);
        {
            let (mut db, _readers, _) = open(&config);
            let mutations = vec![Mutation::Compact { revision: Revision(1) }];
            let (index, term, time) = (LogIndex(1), Term(1), UnixMillis(0));
            let entry = Entry { index, term, time, revision: Revision(2), mutations };
            let entries = [(Position(1), Arc::new(entry))];
            db.commit(&localdb::Batch { entries: &entries, ..localdb::Batch::default() }).expect("an entry");
        }
        let refused = start(&other, &config).await;
        assert!(matches!(&refused, Err(StartError::Config(why)) if why.contains("storage.key_prefix")), "{refused:?}");
        assert!(other.registrations().await.expect("listed").is_empty(), "the next start would be let in");
        let renamed = NodeConfig { node_id: NodeId::new("renamed").expect("valid"), ..config.clone() };
        assert_eq!(start(&own, &renamed).await.expect("it is known"), 2);
        assert_eq!(start(&own, &config).await.expect("as before"), 3);
        // A bucket that has lost only the registration.
        let incarnation = open(&config).2.incarnation;
        let manifest = ClusterManifest {
            schema_version: SCHEMA_VERSION,
            cluster_id: config.cluster_id.clone(),
            term: Term(1),
            primary: PrimaryId { node_id: config.node_id.clone(), incarnation, session: Session(1) },
            previous: None,
            released: None,
            voters: vec![VoterId { node_id: config.node_id.clone(), incarnation }],
            quorum: -1,
            copies_min: 2,
            read_lease_ms: None,
            config_version: 1,
            nonce: Nonce(1),
            members: BTreeMap::new(),
            recovered: None,
            kept: None,
            extra: Extra::new(),
        };
        other.swap(None, &manifest).await.expect("written");
        assert_eq!(start(&other, &config).await.expect("the cluster counts on it"), 4);
    }

    /// The Elector marks the registration because the node has been down for a long time.
    #[tokio::test]
    async fn a_start_recognizes_its_own_registration_after_it_was_marked_as_stopped() {
        let directory = tempfile::tempdir().expect("a directory");
        let storage = netsy_objects::StorageConfig::file(directory.path().join("store"));
        let bucket = netsy_objects::open(&storage).await.expect("a bucket").control;
        let elector = ManifestStore::new(bucket.clone());
        let faulty = Arc::new(FaultBucket::new(bucket));
        let store = ManifestStore::new(faulty.clone());
        let config = crate::config::tests::config(&directory.path().join("node"));
        let start = async || {
            let (mut db, _readers, identity) = open(&config);
            register(&store, &NodeSettings::new(config.clone()), &identity, &mut db).await.map(|own| own.boot)
        };
        assert_eq!(start().await.expect("the first start"), 1);
        // The response is lost and the read-back is delayed, for long enough to fit two syncs on a busy disk.
        faulty.inject(BucketOp::Swap, "nodes/", 0, 1, BucketFault::UnclearDone);
        faulty.inject(BucketOp::Get, "nodes/", 1, 1, BucketFault::Delay(Duration::from_secs(5)));
        let registered = async || elector.registration(&config.node_id).await.expect("read").expect("registered").0;
        let marked = async {
            while registered().await.boot < 2 {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            let incarnation = registered().await.incarnation;
            mark_stopped(&elector, &config.node_id, incarnation).await.expect("marked");
            assert!(registered().await.stopped);
        };
        let (started, ()) = tokio::join!(start(), marked);
        assert_eq!(started.expect("its own registration is no later one"), 2);
        assert!(!registered().await.stopped);
    }

    /// Found by simulator seed 1114: a restored backup whose first start fails must still be detected at the next.
    #[tokio::test]
    async fn a_restored_backup_is_still_detected_after_failed_starts() {
        let directory = tempfile::tempdir().expect("a directory");
        let storage = netsy_objects::StorageConfig::file(directory.path().join("store"));
        let buckets = netsy_objects::open(&storage).await.expect("a bucket");
        let store = ManifestStore::new(buckets.control);
        let config = crate::config::tests::config(&directory.path().join("node"));
        let start = async || {
            let (mut db, readers, identity) = open(&config);
            let registered = register(&store, &NodeSettings::new(config.clone()), &identity, &mut db).await;
            drop((db, readers));
            registered
        };
        start().await.expect("the first start");
        let backup = directory.path().join("backup");
        copy_files(&config.data_dir, &backup);
        start().await.expect("the second start");
        localdb::LocalDb::quarantine(&config.data_dir, &directory.path().join("newer")).expect("quarantined");
        copy_files(&backup, &config.data_dir);
        for _ in 0..3 {
            assert!(matches!(start().await, Err(StartError::Behind)));
        }
        // The same holds after the node was wiped and has registered another database.
        localdb::LocalDb::quarantine(&config.data_dir, &directory.path().join("again")).expect("quarantined");
        start().await.expect("a wiped node");
        localdb::LocalDb::quarantine(&config.data_dir, &directory.path().join("wiped")).expect("quarantined");
        copy_files(&backup, &config.data_dir);
        assert!(matches!(start().await, Err(StartError::Behind)));
    }
}
