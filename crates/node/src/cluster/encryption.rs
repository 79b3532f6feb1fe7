//! Keeps a node's keyring and the manifest's `encryption` in step: at startup, in a rotation, and while plaintext expires.

use super::Registry;
use super::broadcast::call_everywhere;
use super::manifest_store::ManifestStore;
use super::peers::PeerLinks;
use crate::cluster::peer_call::PeerCall;
use crate::error::{ChangeError, StartError};
use bytes::Bytes;
use netsy_objects::encryption::{EncryptionState, KeyId, Keyring, LEVEL, usage};
use netsy_objects::manifest::ClusterManifest;
use netsy_objects::{Bucket, StoreError};
use netsy_peer::ForwardReply;
use std::sync::Arc;
use std::time::Duration;

const RETRY_PAUSE: Duration = Duration::from_secs(5);

/// Keeps encryption on if the manifest `known` from the data directory records it, and the one that `store` has read does not.
pub(crate) fn recall(store: &ManifestStore, known: &ClusterManifest) {
    let Some(current) = store.newest().filter(|current| current.encryption().is_none()) else { return };
    let is_other = known.cluster_id != current.cluster_id
        || known.cluster_uid().zip(current.cluster_uid()).is_some_and(|(known, current)| known != current);
    if let Some(state) = known.encryption().filter(|_| !is_other) {
        store.recall_encryption(state);
    }
}

/// Fails unless this node can write as the cluster does. `current` is the manifest, if the cluster exists.
pub(crate) async fn admit(keyring: &Keyring, current: Option<&ClusterManifest>) -> Result<(), StartError> {
    let settings = keyring.settings();
    let refuse = |problem: &str| Err(StartError::Config(format!("storage.encryption_required is set, but {problem}")));
    match current.map(ClusterManifest::encryption) {
        Some(Some(state)) if settings.required && state.plaintext_remains => {
            refuse("the bucket still holds plaintext: unset it until `netsy status` reports that none is left")
        }
        Some(Some(state)) => Ok(keyring.key(state.key).await.map(drop)?),
        Some(None) if settings.required => {
            refuse("the cluster does not encrypt: unset it, and run `netsy keys rotate`")
        }
        None if settings.is_empty() => Ok(keyring.begin().await.map(drop)?),
        Some(None) => {
            if let Some(recalled) = keyring.current() {
                keyring.key(recalled).await?;
            } else if !settings.is_empty() {
                tracing::warn!(
                    event = "encryption_not_enabled",
                    "wrapping keys are configured, but the cluster does not encrypt yet: run `netsy keys rotate`"
                );
            }
            Ok(())
        }
        None => Ok(settings.check().await?),
    }
}

/// The state for the first manifest. Its key is in the bucket afterwards.
pub(crate) async fn begin(store: &ManifestStore, bucket: &dyn Bucket) -> Result<Option<EncryptionState>, StoreError> {
    let key = store.keyring.begin().await?;
    if store.newest().is_some_and(|created| created.encryption().is_none()) {
        store.keyring.abandon();
        return Ok(None);
    }
    let Some(key) = key else { return Ok(None) };
    Ok(Some(EncryptionState { key, plaintext_remains: usage::find_plaintext(bucket).await?.is_some() }))
}

/// Fails if a node that creates an encrypted cluster may not raise it to the level for that.
pub(crate) fn check_level(store: &ManifestStore, is_new: bool) -> Result<(), StartError> {
    if is_new && !store.keyring.settings().is_empty() && store.initial_feature_level < LEVEL {
        return Err(StartError::Config(format!(
            "storage.encryption_keys needs feature level {LEVEL}: upgrade every node and unset NETSY_FEATURE_LEVEL_MAX, or its flag"
        )));
    }
    Ok(())
}

/// Unwraps each key that the manifest names as soon as it does, so that no write waits for a key service.
pub(crate) async fn load_current_keys(keyring: Arc<Keyring>) {
    let mut current = keyring.watch_current();
    loop {
        let id = *current.borrow_and_update();
        if let Some(id) = id
            && let Err(error) = keyring.key(id).await
        {
            tracing::warn!(event = "data_key_unavailable", %error, "this node cannot write to the bucket; retrying");
            tokio::time::sleep(RETRY_PAUSE).await;
        } else if current.changed().await.is_err() {
            return;
        }
    }
}

/// Makes every voter and connected peer unwrap the key. The error names each that could not.
pub(crate) async fn load_everywhere(registry: &Registry, peers: &PeerLinks, id: KeyId) -> Result<(), ChangeError> {
    let request = Bytes::from(id.to_string());
    call_everywhere(registry, peers, PeerCall::LoadKey, request.clone(), async {
        load(&registry.store, &request).await.err()
    })
    .await
}

pub(crate) async fn serve(store: &ManifestStore, request: &[u8]) -> ForwardReply {
    ForwardReply::Answer(load(store, request).await.err().unwrap_or_default().into())
}

/// The error is the text of the response.
async fn load(store: &ManifestStore, id: &[u8]) -> Result<(), String> {
    let id = String::from_utf8_lossy(id).parse::<KeyId>().map_err(|error| error.to_string())?;
    store.keyring.key(id).await.map_err(|error| error.reason)?;
    store.read().await.map(drop).map_err(|error| error.to_string())
}
