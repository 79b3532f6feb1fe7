//! Opens the bucket anew, with the credentials and wrapping keys that are on disk now, and uses it as a start does.

use super::files::{check_writable, is_same_directory};
use super::{NextStart, Obstacle, Running};
use crate::cluster::encryption;
use crate::cluster::guard::{ClaimState, position};
use crate::cluster::name::{accepts_name, restore_accepts_name};
use crate::host::blocking;
use crate::telemetry::rehearsals::Step;
use netsy_bucket::control::claim::Claim;
use netsy_bucket::control::manifest::ClusterManifest;
use netsy_bucket::control::manifest::JsonObject;
use netsy_bucket::control::placeholder::ClusterObject;
use netsy_bucket::control::process::bucket_location;
use netsy_bucket::encryption::Keyring;
use netsy_objects::probe::AccessCheck;
use netsy_objects::{Bucket, BucketConfig, layout};
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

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

pub(super) async fn check(next: &NextStart, running: Option<&Running>) -> Result<(), Obstacle> {
    let is_unchanged = running.is_some_and(|running| next.storage == running.started.storage);
    let steps = tokio::time::timeout(TIMEOUT, take_steps(next, running)).await;
    let late = || Obstacle { blocks_restart: !is_unchanged, ..failed(format!("no response within {TIMEOUT:?}")) };
    let mut outcome = steps.unwrap_or_else(|_| Err(late()));

    let Some(running) = running else { return outcome };
    if let Err(obstacle @ Obstacle { step: Step::Bucket, .. }) = &mut outcome {
        // The next start may get the new bucket from its environment, which no rehearsal sees.
        obstacle.blocks_restart &= !(is_unchanged && is_leaving_bucket(running));
        // A start from the disk needs the data key too.
        check_known_key(next, running).await?;
    }
    outcome
}

/// Whether the settings or the files have changed in a way that only a request can judge.
pub(super) async fn is_in_doubt(next: &NextStart, running: &Running) -> bool {
    next.storage != running.started.storage
        || running.node.0.metrics.store.has_unusable_credentials_file()
        || check_known_key(next, running).await.is_err()
}

fn is_leaving_bucket(running: &Running) -> bool {
    let registry = &running.node.0.registry;
    registry.pending_move().is_some() || registry.store.guard.mismatch().is_some_and(|mismatch| mismatch.is_move())
}

fn failed(error: impl Display) -> Obstacle {
    Obstacle::new(Step::Bucket, error)
}

async fn take_steps(next: &NextStart, running: Option<&Running>) -> Result<(), Obstacle> {
    // Taken before the read, so that a newer manifest does not make the bucket look old.
    let known = running.and_then(|running| running.node.0.registry.store.newest());
    let Some(bucket) = open(next, running).await? else { return Ok(()) };
    let is_own_bucket = match running {
        Some(running) => is_in_use(&*bucket, next, running).await,
        None => false,
    };

    // A voter starts from its disk while the bucket that it has used does not respond.
    let content = read(&*bucket)
        .await
        .map_err(|(is_outage, obstacle)| Obstacle { blocks_restart: !(is_outage && is_own_bucket), ..obstacle })?;
    match running {
        // The node compares that bucket with what it knows by itself, and repairs it (R19).
        Some(_) if is_own_bucket => {}
        Some(running) => check_new_location(&content, known.as_ref(), running, &*bucket)?,
        None => check_name(&content, next)?,
    }

    let is_directory = next.storage.as_ref().is_some_and(|storage| storage.directory().is_some());
    if running.is_some() || !is_directory {
        let once = AccessCheck::default();
        let denied = running.map_or(&once, |running| &running.access).run(&*bucket).await.err();
        if let Some(denied) = denied {
            let missing = denied.missing.zip(next.storage.as_ref());
            let remedy = missing.map(|(permission, storage)| format!(": grant {}", permission.name(storage.provider)));
            return Err(failed(format!("{denied}{}", remedy.unwrap_or_default())));
        }
    }

    match (content, running) {
        (Content::Manifest(manifest), _) => {
            let keyring = Keyring::new(next.keys.clone(), bucket);
            encryption::admit(&keyring, Some(&manifest)).await.map_err(|error| Obstacle::new(Step::WrappingKeys, error))
        }
        (_, Some(running)) => check_known_key(next, running).await,
        (_, None) => Ok(()),
    }
}

/// `None` if there is nothing to test: a start would create the directory.
async fn open(next: &NextStart, running: Option<&Running>) -> Result<Option<Arc<dyn Bucket>>, Obstacle> {
    let Some(storage) = &next.storage else { return Ok(running.map(|running| running.buckets.control.clone())) };
    let unopened = |error| Obstacle::private(Step::Bucket, error);

    if let Some(directory) = storage.directory() {
        let path = directory.clone();
        let exists = blocking(move || check_writable(&path).map(|()| path.exists())).await;
        match (exists.map_err(failed)?.map_err(failed)?, running) {
            (true, Some(_)) => {}
            (false, Some(_)) => {
                return Err(failed(format!(
                    "{} does not exist: correct the settings, or mount it",
                    directory.display()
                )));
            }
            // Writing would leave files there that belong to this user, who need not be the node's.
            (true, None) => return netsy_objects::open_read_only(storage).await.map(Some).map_err(unopened),
            (false, None) => return Ok(None),
        }
    }

    let impatient = BucketConfig { retry_max_age: storage.retry_max_age.min(RETRY_AGE_MAX), ..storage.clone() };
    Ok(Some(netsy_objects::open(&impatient).await.map_err(unopened)?.control))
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

/// The error also says whether the store is unavailable, as opposed to refusing the request.
async fn read(bucket: &dyn Bucket) -> Result<Content, (bool, Obstacle)> {
    let object = bucket.get(layout::CLUSTER).await.map_err(|error| (error.is_retryable(), failed(error)))?;
    let Some(object) = object else { return Ok(Content::Nothing) };
    if let Ok(claim) = Claim::from_json(&object.bytes) {
        return Ok(Content::Claim(claim));
    }

    match ClusterObject::decode(&object.bytes) {
        Ok(ClusterObject::Manifest(manifest)) => Ok(Content::Manifest(manifest)),
        Ok(ClusterObject::Placeholder(placeholder)) => {
            Err((false, failed(format!("no node starts on {}: {}", layout::CLUSTER, placeholder.refusal()))))
        }
        Err(error) => Err((false, failed(error))),
    }
}

/// Settings may name another location only if the cluster is there too, or is to move there (R31).
fn check_new_location(
    content: &Content,
    known: Option<&ClusterManifest>,
    running: &Running,
    bucket: &dyn Bucket,
) -> Result<(), Obstacle> {
    let store = &running.node.0.registry.store;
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
    if is_clusters {
        return Ok(());
    }

    let location = bucket_location(bucket.describe(), &bucket.endpoint());
    Err(failed(format!(
        "the settings now name {location}, which does not hold this cluster: change them back, or first run `netsy \
         cluster move` for that bucket"
    )))
}

/// Outside a node, only the cluster's name says whether the bucket is the right one.
fn check_name(content: &Content, next: &NextStart) -> Result<(), Obstacle> {
    match (content, &next.cluster_id) {
        (Content::Manifest(manifest), _) if let Some(destination) = manifest.moved_to() => {
            Err(failed(format!("the cluster has moved from this bucket to {}: name that one", destination.url)))
        }
        (Content::Manifest(manifest), Some(name)) if !accepts_name(manifest, name) => Err(failed(format!(
            "the bucket holds cluster {:?}, but cluster_id is {name:?}: correct cluster_id, or use another bucket or prefix",
            manifest.cluster_id
        ))),
        // A claim does not say whether a restore has named its cluster.
        (Content::Claim(claim), Some(name)) if !restore_accepts_name(&claim.cluster_id, name) => Err(failed(format!(
            "cluster {:?} is moving to this bucket: correct cluster_id, or use another",
            claim.cluster_id
        ))),
        _ => Ok(()),
    }
}

/// Tries the wrapping keys on the data key that the node has cached. Sends no request.
async fn check_known_key(next: &NextStart, running: &Running) -> Result<(), Obstacle> {
    let store = &running.node.0.registry.store;
    if let Some(manifest) = store.newest() {
        encryption::check_requirement(&next.keys, &manifest)
            .map_err(|error| Obstacle::new(Step::WrappingKeys, error))?;
    }

    let Some(data_key) = store.keyring.current_object() else { return Ok(()) };
    next.keys.check_offline(&data_key).await.map_err(|error| Obstacle::new(Step::WrappingKeys, error.reason))
}
