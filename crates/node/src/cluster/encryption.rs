//! Keeps a node's keyring and the manifest's `encryption` in step: at startup, in a rotation, and while plaintext expires.

use crate::cluster::Registry;
use crate::cluster::manifest::store::ManifestStore;
use crate::cluster::peers::PeerLinks;
use crate::cluster::peers::broadcast::call_everywhere;
use crate::cluster::peers::call::PeerCall;
use crate::error::{ChangeError, ManifestStoreError, StartError};
use bytes::Bytes;
use netsy_bucket::control::encryption_state::EncryptionState;
use netsy_bucket::control::manifest::ClusterManifest;
use netsy_bucket::encryption::{KeySettings, Keyring};
use netsy_bucket::verify::usage;
use netsy_objects::layout::KeyId;
use netsy_objects::{Bucket, BucketError};
use netsy_peer::ForwardReply;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

const RETRY_PAUSE: Duration = Duration::from_secs(5);

/// Keeps encryption on if the bucket's manifest no longer records it, but the manifest `cached` in the data directory does.
pub(crate) fn recall(store: &ManifestStore, cached: &ClusterManifest) {
    let Some(current) = store.newest() else { return };
    if current.encryption().is_some() {
        return;
    }

    // Another cluster's cache says nothing about this cluster. Identities are compared only if both manifests have them.
    let has_other_name = cached.cluster_id != current.cluster_id;
    let identities = cached.cluster_uid().zip(current.cluster_uid());
    let has_other_identity = identities.is_some_and(|(cached, current)| cached != current);
    if has_other_name || has_other_identity {
        return;
    }

    if let Some(state) = cached.encryption() {
        store.recall_encryption(state);
    }
}

/// Fails unless this node's encryption settings and keys fit the cluster. `current` is the manifest, if the cluster exists.
pub(crate) async fn admit(keyring: &Keyring, current: Option<&ClusterManifest>) -> Result<(), StartError> {
    let settings = keyring.settings();
    let Some(manifest) = current else {
        let has_wrapping_keys = !settings.is_empty();
        if has_wrapping_keys {
            settings.check().await?;
        } else {
            // This fails if the bucket holds a data key, as when an encrypted cluster has lost its manifest.
            keyring.begin().await?;
        }
        return Ok(());
    };

    check_requirement(settings, manifest)?;
    if let Some(state) = manifest.encryption() {
        // The node must be able to unwrap the cluster's data key.
        keyring.key(state.key).await?;
        return Ok(());
    }

    // Although the manifest names no key, the node goes on encrypting if it recalls a key from an earlier manifest.
    if let Some(recalled) = keyring.current() {
        keyring.key(recalled).await?;
    }
    Ok(())
}

/// Fails if the `settings` require encryption, and the cluster has content without it.
pub(crate) fn check_requirement(settings: &KeySettings, manifest: &ClusterManifest) -> Result<(), StartError> {
    if !settings.required {
        return Ok(());
    }

    let problem = match manifest.encryption() {
        None => "the cluster does not encrypt yet: unset it until `netsy status` reports that no plaintext remains",
        Some(state) if state.plaintext_remains => {
            "the bucket still holds plaintext: unset it until `netsy status` reports that none is left"
        }
        Some(_) => return Ok(()),
    };
    Err(StartError::Config(format!("storage.encryption_required is set, but {problem}")))
}

/// The encryption state for a new cluster's first manifest, or `None` if the cluster will not encrypt. The state's data key
/// is in the bucket afterwards.
pub(crate) async fn begin(store: &ManifestStore, bucket: &dyn Bucket) -> Result<Option<EncryptionState>, BucketError> {
    let key = store.keyring.begin().await?;

    // Another node may have created the cluster meanwhile, and its choice stands.
    let exists_unencrypted = store.newest().is_some_and(|created| created.encryption().is_none());
    if exists_unencrypted {
        store.keyring.abandon();
        return Ok(None);
    }

    let Some(key) = key else { return Ok(None) };
    let plaintext_remains = usage::find_plaintext(bucket).await?.is_some();
    Ok(Some(EncryptionState { key, plaintext_remains }))
}

/// Unwraps each data key as soon as the manifest names it, so that no write waits for a key service.
pub(crate) async fn load_current_keys(keyring: Arc<Keyring>) {
    let mut current = keyring.watch_current();
    loop {
        let id = *current.borrow_and_update();
        if let Some(id) = id
            && let Err(error) = keyring.key(id).await
        {
            tracing::warn!(event = "data_key_unavailable", %error, "this node cannot write to the bucket; retrying");
            tokio::time::sleep(RETRY_PAUSE).await;
            continue;
        }

        let is_closed = current.changed().await.is_err();
        if is_closed {
            return;
        }
    }
}

/// Makes every voter and connected peer unwrap the key. The error names each node that could not.
pub(crate) async fn load_everywhere(registry: &Registry, peers: &PeerLinks, id: KeyId) -> Result<(), ChangeError> {
    let request = Bytes::from(id.to_string());
    let own_problem = async { load(&registry.store, &request).await.err().map(|error| error.to_string()) };
    call_everywhere(registry, peers, PeerCall::LoadKey, request.clone(), own_problem).await
}

/// Handles [`PeerCall::LoadKey`]. An empty response means success.
pub(crate) async fn serve(store: &ManifestStore, request: &[u8]) -> ForwardReply {
    let problem = load(store, request).await.err().map(|error| error.to_string());
    ForwardReply::Answer(problem.unwrap_or_default().into())
}

#[derive(Debug, thiserror::Error)]
enum LoadError {
    #[error(transparent)]
    Id(<KeyId as FromStr>::Err),
    #[error("{}", .0.reason)]
    Key(#[from] BucketError),
    #[error(transparent)]
    Manifest(#[from] ManifestStoreError),
}

/// Unwraps the data key `id`, and reads its wrappings and the manifest again.
async fn load(store: &ManifestStore, id: &[u8]) -> Result<(), LoadError> {
    let id = String::from_utf8_lossy(id).parse::<KeyId>().map_err(LoadError::Id)?;
    store.keyring.reload(id).await?;
    store.read().await?;
    Ok(())
}
