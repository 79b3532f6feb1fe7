//! Opens the bucket again, with the credentials and wrapping keys that are on disk now, and uses it as a start does.

use super::files::{check_writable, is_same_directory};
use super::{NextStart, Running, StepFailure};
use crate::cluster::encryption;
use crate::cluster::manifest::cache::ClusterCache;
use crate::cluster::manifest::guard::{ClaimState, position};
use crate::cluster::manifest::name::{DEFAULT_CLUSTER_NAME, accepts_name, restore_accepts_name};
use crate::cluster::manifest::store::ManifestStore;
use crate::host::blocking;
use crate::lifecycle::start::database::ClusterBinding;
use crate::lifecycle::start::fit::{BucketView, Fit, check_hold, check_name, check_not_removed};
use crate::refusal::{Refusal, StartFailure};
use crate::telemetry::rehearsals::Step;
use netsy_bucket::control::claim::Claim;
use netsy_bucket::control::feature_level::FeatureLevel;
use netsy_bucket::control::manifest::ClusterManifest;
use netsy_bucket::control::manifest::JsonObject;
use netsy_bucket::control::placeholder::ClusterObject;
use netsy_bucket::control::process::bucket_location;
use netsy_bucket::encryption::Keyring;
use netsy_bucket::log::ObjectLog;
use netsy_localdb::LocalDb;
use netsy_objects::probe::AccessCheck;
use netsy_objects::{Bucket, BucketConfig, layout};
use std::fmt::Display;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout, timeout_at};

/// As long as a voter's start waits for the bucket.
const TIMEOUT: Duration = Duration::from_secs(5);
/// A start would wait for a store that is down, but an operator should not.
const RETRY_AGE_MAX: Duration = Duration::from_secs(2);

/// What `cluster.json` holds.
enum Content {
    Nothing,
    Claim(Claim),
    Manifest(Box<ClusterManifest>),
}

pub(in crate::lifecycle) async fn check(next: &NextStart, running: Option<&Running>) -> Result<(), StepFailure> {
    let is_unchanged = running.is_some_and(|running| next.storage == running.started.storage);
    let mut outcome = take_steps(next, running, is_unchanged).await;

    let Some(running) = running else { return outcome };
    if let Err(failure @ StepFailure { step: Step::Bucket, .. }) = &mut outcome {
        // The next start may get the new bucket from its environment, which no rehearsal sees.
        failure.blocks_restart &= !(is_unchanged && is_leaving_bucket(running));
        // A start from the disk needs the data key too.
        check_known_key(next, running).await?;
    }
    outcome
}

/// Whether the settings or the files have changed in a way that only a request can judge.
pub(in crate::lifecycle) async fn is_in_doubt(next: &NextStart, running: &Running) -> bool {
    next.storage != running.started.storage
        || running.node.components.metrics.store.has_unusable_credentials_file()
        || check_known_key(next, running).await.is_err()
}

fn is_leaving_bucket(running: &Running) -> bool {
    let registry = &running.node.components.registry;
    registry.pending_move().is_some() || registry.store.guard.mismatch().is_some_and(|mismatch| mismatch.is_move())
}

fn failed(error: impl Display) -> StepFailure {
    StepFailure::new(Step::Bucket, error)
}

async fn take_steps(next: &NextStart, running: Option<&Running>, is_unchanged: bool) -> Result<(), StepFailure> {
    let deadline = Instant::now() + TIMEOUT;
    let late = |_| StepFailure { blocks_restart: !is_unchanged, ..failed(format!("no response within {TIMEOUT:?}")) };

    let (found, is_store_up) = tokio::join!(timeout_at(deadline, find_cluster(next, running)), responds(running));
    // This is no outage if the running node gets a response. It then relies on something that a restart would lose, such as
    // credentials that it has cached.
    let unless_outage =
        |failure: StepFailure| StepFailure { blocks_restart: failure.blocks_restart || is_store_up, ..failure };
    let Some((bucket, content)) = found.map_err(late).flatten().map_err(unless_outage)? else { return Ok(()) };

    timeout_at(deadline, use_bucket(bucket, content, next, running)).await.map_err(late)?
}

/// Whether the store responds to the running node.
async fn responds(running: Option<&Running>) -> bool {
    let Some(running) = running else { return false };
    let read = timeout(RETRY_AGE_MAX, running.buckets.control.get(layout::CLUSTER)).await;
    matches!(read, Ok(Ok(_)))
}

/// Fails unless a start would accept what the bucket holds. `None` if there is nothing more to test.
async fn find_cluster(
    next: &NextStart,
    running: Option<&Running>,
) -> Result<Option<(Arc<dyn Bucket>, Content)>, StepFailure> {
    // Taken before the read, so that a newer manifest does not make the bucket look old.
    let known = running.and_then(|running| running.node.components.registry.store.newest());
    let cache = if running.is_none() { read_cache(next).await } else { None };
    let has_cluster = running.is_some() || cache.is_some();
    // There is no bucket if a first start would create its directory, or if nothing names a bucket.
    let Some(bucket) = open(next, has_cluster, running).await? else {
        check_feature_level(next, None).map_err(failed)?;
        return Ok(None);
    };
    let is_own_bucket = match running {
        Some(running) => is_in_use(&*bucket, next, running).await,
        None => false,
    };

    // A voter starts from its disk while the bucket that it has used does not respond.
    let object = bucket.get(layout::CLUSTER).await.map_err(|error| {
        let is_own_outage = error.is_retryable() && is_own_bucket;
        StepFailure { blocks_restart: !is_own_outage, ..failed(error) }
    })?;
    let content = object.map_or(Ok(Content::Nothing), |object| decode(&object.bytes))?;

    match running {
        // The node compares that bucket with what it knows by itself, and repairs it (R19).
        Some(_) if is_own_bucket => {}
        Some(running) => check_new_location(&content, known.as_ref(), running, &*bucket)?,
        None => check_for_stopped_node(&content, next, cache.as_ref(), &bucket).await?,
    }
    Ok(Some((bucket, content)))
}

/// Tests the permissions and the wrapping keys.
async fn use_bucket(
    bucket: Arc<dyn Bucket>,
    content: Content,
    next: &NextStart,
    running: Option<&Running>,
) -> Result<(), StepFailure> {
    match next.storage.as_ref().filter(|storage| storage.directory().is_some()) {
        None => check_access(&*bucket, next, running).await?,
        // Files would belong to this user, who need not be the node's. And an empty directory may be a mount point.
        Some(_) if running.is_none() || matches!(content, Content::Nothing) => {}
        Some(storage) => check_access(&*open_writable(storage).await?, next, running).await?,
    }

    match (content, running) {
        (Content::Manifest(manifest), _) => {
            let keyring = Keyring::new(next.keys.clone(), bucket);
            encryption::admit(&keyring, Some(&manifest))
                .await
                .map_err(|error| StepFailure::new(Step::WrappingKeys, error))
        }
        (_, Some(running)) => check_known_key(next, running).await,
        (_, None) => Ok(()),
    }
}

async fn check_access(bucket: &dyn Bucket, next: &NextStart, running: Option<&Running>) -> Result<(), StepFailure> {
    let once = AccessCheck::default();
    let Err(denied) = running.map_or(&once, |running| &running.access).run(bucket).await else { return Ok(()) };

    let missing = denied.missing.zip(next.storage.as_ref());
    let remedy = missing.map(|(permission, storage)| format!(": grant {}", permission.name(storage.provider)));
    Err(failed(format!("{denied}{}", remedy.unwrap_or_default())))
}

/// What the database in the data directory last knew about its cluster.
async fn read_cache(next: &NextStart) -> Option<ClusterCache> {
    let directory = next.data_dir.clone()?;
    blocking(move || if LocalDb::is_in(&directory) { ClusterCache::read(&directory) } else { None }).await.ok()?
}

/// Opens a directory read-only. `None` if a start would create it, which it does not if the node already `has_cluster`.
async fn open(
    next: &NextStart,
    has_cluster: bool,
    running: Option<&Running>,
) -> Result<Option<Arc<dyn Bucket>>, StepFailure> {
    let Some(storage) = &next.storage else { return Ok(running.map(|running| running.buckets.control.clone())) };
    let Some(directory) = storage.directory() else { return open_writable(storage).await.map(Some) };

    let path = directory.clone();
    let written = storage.written_directories();
    let exists = blocking(move || written.iter().try_for_each(|one| check_writable(one)).map(|()| path.exists())).await;
    if exists.map_err(failed)?.map_err(failed)? {
        netsy_objects::open_read_only(storage)
            .await
            .map(Some)
            .map_err(|error| StepFailure::private(Step::Bucket, error))
    } else if has_cluster {
        Err(failed(format!("{} does not exist: correct the settings, or mount it", directory.display())))
    } else {
        Ok(None)
    }
}

async fn open_writable(storage: &BucketConfig) -> Result<Arc<dyn Bucket>, StepFailure> {
    let impatient = BucketConfig { retry_max_age: storage.retry_max_age.min(RETRY_AGE_MAX), ..storage.clone() };
    let buckets = netsy_objects::open(&impatient).await.map_err(|error| StepFailure::private(Step::Bucket, error))?;
    Ok(buckets.control)
}

/// Whether `bucket` is at the location that the running node uses.
async fn is_in_use(bucket: &dyn Bucket, next: &NextStart, running: &Running) -> bool {
    let directory = |settings: &NextStart| settings.storage.as_ref()?.directory();
    if let Some((other, own)) = directory(next).zip(directory(&running.started)) {
        return is_same_directory(&other, &own).await;
    }

    let own = &running.buckets.control;
    bucket.describe() == own.describe() && bucket.endpoint() == own.endpoint()
}

fn decode(json: &[u8]) -> Result<Content, StepFailure> {
    if let Ok(claim) = Claim::from_json(json) {
        return Ok(Content::Claim(claim));
    }

    match ClusterObject::decode(json).map_err(failed)? {
        ClusterObject::Manifest(manifest) => Ok(Content::Manifest(manifest)),
        ClusterObject::Placeholder(placeholder) => {
            Err(failed(format!("no node starts on {}: {}", layout::CLUSTER, placeholder.refusal())))
        }
    }
}

/// Settings may name another location only if the cluster is there too, or is to move there (R31).
fn check_new_location(
    content: &Content,
    known: Option<&ClusterManifest>,
    running: &Running,
    bucket: &dyn Bucket,
) -> Result<(), StepFailure> {
    let store = &running.node.components.registry.store;
    let is_clusters = match content {
        Content::Nothing => false,
        Content::Claim(claim) => {
            Some(claim.cluster_uid) == store.cluster_uid() && store.guard.state_of(claim) != ClaimState::Outdated
        }
        Content::Manifest(manifest) => {
            // Under the same URL, another endpoint may lead to the same bucket. Under another URL, that is a copy.
            let is_same_bucket = |known: &ClusterManifest| {
                bucket.describe() == running.buckets.control.describe() && position(manifest) >= position(known)
            };
            let is_destination = |known: &ClusterManifest| manifest.moves() > known.moves();
            let is_current = known.is_some_and(|known| is_same_bucket(known) || is_destination(known));
            manifest.cluster_uid() == store.cluster_uid() && manifest.moved_to().is_none() && is_current
        }
    };
    if is_clusters { Ok(()) } else { Err(lacks_cluster(bucket)) }
}

/// Judges the bucket as a start does, by what the `cache` knows of the database.
async fn check_for_stopped_node(
    content: &Content,
    next: &NextStart,
    cache: Option<&ClusterCache>,
    bucket: &Arc<dyn Bucket>,
) -> Result<(), StepFailure> {
    match content {
        // R28: the node refills the bucket that it last used.
        Content::Nothing if cache.is_some_and(|cache| cache.is_from(&**bucket)) => Ok(()),
        Content::Claim(claim) => check_claim(claim, next, cache, &**bucket),
        Content::Manifest(manifest) if let Some(destination) = manifest.moved_to() => {
            Err(failed(Refusal::BucketMoved { store: bucket.describe(), url: destination.url.clone() }))
        }
        Content::Nothing | Content::Manifest(_) => check_fit(next, cache, bucket).await.map_err(failed),
    }
}

/// Fails unless `bucket` fits the next start's settings and its database, which `cache` describes.
async fn check_fit(
    next: &NextStart,
    cache: Option<&ClusterCache>,
    bucket: &Arc<dyn Bucket>,
) -> Result<(), StartFailure> {
    let store = ManifestStore::new(bucket.clone());
    let view = BucketView::read(&store).await?;

    // A start adopts the name of its database's cluster, or else the bucket's, if that cluster accepts the configured name.
    let known = cache.map(|cache| &cache.manifest).or(view.manifest.as_ref());
    let configured = next.cluster_id.as_deref();
    let adopted = known.filter(|manifest| configured.is_none_or(|name| accepts_name(manifest, name)));
    let cluster_id =
        adopted.map(|manifest| manifest.cluster_id.as_str()).or(configured).unwrap_or(DEFAULT_CLUSTER_NAME);
    check_name(&view, cluster_id)?;
    let manifests = view.manifest.iter().chain(cache.map(|cache| &cache.manifest));
    check_feature_level(next, manifests.map(ClusterManifest::feature_level).max())?;

    let fit = Fit {
        data_dir: next.data_dir.as_deref().unwrap_or(Path::new("")),
        cluster_id,
        joins_by_itself: next.member.is_none(),
        store: &store,
        log: &ObjectLog::new(store.keyring.attach(bucket.clone()), cluster_id),
        cache,
        database: cache.and_then(ClusterCache::own).map(|registration| registration.incarnation),
        binding: ClusterBinding::from_cache(cache),
    };
    let registration = cache.and_then(|cache| view.registrations.iter().find(|stored| stored.node_id == cache.node_id));
    fit.check(&view, registration).await?;
    registration.map_or(Ok(()), check_not_removed)
}

fn check_feature_level(next: &NextStart, level: Option<FeatureLevel>) -> Result<(), StartFailure> {
    check_hold(next.feature_level_max.unwrap_or(FeatureLevel::MAX), level)
}

/// Fails if another cluster is moving to the bucket (R31).
fn check_claim(
    claim: &Claim,
    next: &NextStart,
    cache: Option<&ClusterCache>,
    bucket: &dyn Bucket,
) -> Result<(), StepFailure> {
    // A claim does not say whether a restore has named its cluster.
    if next.cluster_id.as_ref().is_some_and(|name| !restore_accepts_name(&claim.cluster_id, name)) {
        let name = &claim.cluster_id;
        return Err(failed(format!("cluster {name:?} is moving to this bucket: correct cluster_id, or use another")));
    }

    let own = cache.and_then(|cache| cache.manifest.cluster_uid());
    if own.is_none_or(|own| own == claim.cluster_uid) { Ok(()) } else { Err(lacks_cluster(bucket)) }
}

fn lacks_cluster(bucket: &dyn Bucket) -> StepFailure {
    let location = bucket_location(bucket.describe(), &bucket.endpoint());
    failed(format!(
        "the settings now name {location}, which does not hold this node's cluster: change them back, or first run `netsy \
         cluster move` for that bucket"
    ))
}

/// Tries the wrapping keys on the data key that the node has cached. Sends no request.
async fn check_known_key(next: &NextStart, running: &Running) -> Result<(), StepFailure> {
    let store = &running.node.components.registry.store;
    if let Some(manifest) = store.newest() {
        encryption::check_requirement(&next.keys, &manifest)
            .map_err(|error| StepFailure::new(Step::WrappingKeys, error))?;
    }

    let Some(data_key) = store.keyring.current_object() else { return Ok(()) };
    next.keys.check_offline(&data_key).await.map_err(|error| StepFailure::new(Step::WrappingKeys, error.reason))
}
