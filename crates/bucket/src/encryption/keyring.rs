//! The data keys that a process has unwrapped, and the one with which it writes.

use super::key_object::WRAPPINGS_MAX;
use super::keyed_bucket::KeyedBucket;
use super::manage::{self, Others};
use super::wrapping::{self, InvalidKeyName, WrappingKey};
use super::{KeyObject, Wrapping};
use crate::control::encryption_state::EncryptionState;
use crate::control::manifest::{JsonObject, SCHEMA_VERSION};
use crate::format::DataKey;
use crate::format::encrypted::Protection;
use bytes::Bytes;
use futures::StreamExt;
use futures::future::{BoxFuture, try_join_all};
use futures::stream::FuturesUnordered;
use netsy_api::ids::UnixMillis;
use netsy_objects::bucket::{Bucket, BucketError, ErrorKind, Result};
use netsy_objects::layout;
use netsy_objects::layout::KeyId;
use netsy_objects::retry::retried;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::watch;
use tokio::time::Instant;

/// How to configure wrapping keys, for errors.
const SETTING: &str = "storage.encryption_keys or NETSY_ENCRYPTION_KEYS";

/// `storage.encryption_keys` and `storage.encryption_required`.
#[derive(Clone, Default)]
pub struct KeySettings {
    /// The only wrapping keys that this process uses.
    pub wrapping_keys: Vec<Arc<dyn WrappingKey>>,
    /// Unencrypted content is neither read nor written, whatever the manifest says.
    pub required: bool,
}

impl KeySettings {
    /// Parses the names of wrapping keys. It reads no file and sends no request.
    pub fn parse<'a>(names: impl IntoIterator<Item = &'a str>) -> Result<Self, InvalidKeyName> {
        let wrapping_keys: Vec<_> = names.into_iter().map(wrapping::parse).collect::<Result<_, _>>()?;
        if wrapping_keys.len() > WRAPPINGS_MAX {
            return Err(InvalidKeyName::TooMany(wrapping_keys.len()));
        }
        Ok(Self { wrapping_keys, required: false })
    }

    /// Whether no wrapping key is configured.
    pub fn is_empty(&self) -> bool {
        self.wrapping_keys.is_empty()
    }

    /// Adds the wrapping keys of `other` that it lacks.
    pub fn add(&mut self, other: &Self) {
        for key in &other.wrapping_keys {
            if self.wrapping_keys.iter().all(|own| own.name() != key.name()) {
                self.wrapping_keys.push(key.clone());
            }
        }
    }

    /// Each wrapping key on its own.
    pub fn each(&self) -> Vec<Self> {
        let alone = |key: &Arc<dyn WrappingKey>| Self { wrapping_keys: vec![key.clone()], required: self.required };
        self.wrapping_keys.iter().map(alone).collect()
    }

    /// The names under which the wrappings of these keys are stored. It sends no request.
    pub fn stored_names(&self) -> BoxFuture<'_, Vec<String>> {
        Box::pin(async move {
            let mut names = vec![];
            for key in &self.wrapping_keys {
                names.extend(key.stored_name().await);
            }
            names
        })
    }

    /// Like [`Self::stored_names`], but fails for a key file that cannot be read.
    pub async fn usable_names(&self) -> Result<Vec<String>> {
        let names = self.stored_names().await;
        if names.len() < self.wrapping_keys.len() {
            self.check().await?;
        }
        Ok(names)
    }

    /// `bucket`, with a keyring of its own.
    pub fn attach(&self, bucket: Arc<dyn Bucket>) -> KeyedBucket {
        Keyring::new(self.clone(), bucket.clone()).attach(bucket)
    }

    /// Wraps a key that is then discarded, to show that every wrapping key works.
    pub async fn check(&self) -> Result<()> {
        self.wrap(&generate()?).await.map(drop)
    }

    /// Fails if these keys could not unwrap `object`. It sends no request, so it passes if a key service might unwrap it.
    pub async fn check_offline(&self, object: &KeyObject) -> Result<()> {
        let mut in_services = self.wrapping_keys.iter().filter(|key| !key.name().starts_with("file:"));
        if in_services.any(|key| !wrapping::candidates(&**key, &object.wrappings).is_empty()) {
            return Ok(());
        }
        self.unwrap(object).await.map(drop)
    }

    /// Wraps `key` with every wrapping key. Each result is unwrapped again, as the right to do so may be missing.
    pub(super) fn wrap<'a>(&'a self, key: &'a DataKey) -> BoxFuture<'a, Result<Vec<Wrapping>>> {
        Box::pin(async move {
            let wrap = async |wrapping_key: &Arc<dyn WrappingKey>| {
                let wrapped = async {
                    let wrapping = wrapping_key.wrap(key.id(), key.secret()).await?;
                    wrapping::unwrap(&**wrapping_key, key.id(), &wrapping).await.map(|_| wrapping)
                };
                wrapped.await.map_err(|failure| {
                    let reason = format!("wrapping key {}: {}", wrapping_key.name(), failure.reason);
                    BucketError::new(failure.kind, "wrap", layout::data_key(key.id()), reason).of_wrapping_key()
                })
            };
            if self.is_empty() {
                let reason = format!("no wrapping key is configured: set {SETTING}");
                return Err(BucketError::refused("wrap", layout::data_key(key.id()), reason).of_wrapping_key());
            }
            try_join_all(self.wrapping_keys.iter().map(wrap)).await
        })
    }

    /// Tries every wrapping key on the wrappings of its kind, all at once, so that one outage delays nothing.
    pub(crate) fn unwrap<'a>(&'a self, object: &'a KeyObject) -> BoxFuture<'a, Result<DataKey>> {
        Box::pin(async move {
            let mut attempts = FuturesUnordered::new();
            for key in &self.wrapping_keys {
                for wrapping in wrapping::candidates(&**key, &object.wrappings) {
                    attempts.push(async move { (key.name(), wrapping::unwrap(&**key, object.id, wrapping).await) });
                }
            }

            let mut is_transient = false;
            let mut reasons = vec![];
            while let Some((name, unwrapped)) = attempts.next().await {
                match unwrapped {
                    Ok(key) => return Ok(key),
                    Err(failure) => {
                        is_transient |= failure.kind != ErrorKind::Refused;
                        reasons.push(format!("{name}: {}", failure.reason));
                    }
                }
            }

            reasons.sort();
            reasons.dedup();
            let id = object.id;
            let wrapped_by = object.wrapped_by().join(" or ");
            let problem = if reasons.is_empty() { format!("add it to {SETTING}") } else { reasons.join("; ") };
            let reason = format!("data key {id} needs the wrapping key {wrapped_by}: {problem}");
            let kind = if is_transient { ErrorKind::Unavailable } else { ErrorKind::Refused };
            Err(BucketError::new(kind, "unwrap", layout::data_key(id), reason).of_wrapping_key())
        })
    }
}

impl fmt::Debug for KeySettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names: Vec<_> = self.wrapping_keys.iter().map(|key| key.name()).collect();
        f.debug_struct("KeySettings").field("wrapping_keys", &names).field("required", &self.required).finish()
    }
}

/// The data keys of one bucket. They stay in memory once unwrapped.
#[derive(Debug)]
pub struct Keyring {
    settings: KeySettings,
    bucket: Arc<dyn Bucket>,
    unwrapped: Mutex<BTreeMap<KeyId, (Arc<DataKey>, KeyObject)>>,
    /// A copy from the data directory, for when the bucket lacks it.
    recalled: Mutex<Option<KeyObject>>,
    /// The last failure, which those who waited for that attempt share. Held during an attempt.
    loading: tokio::sync::Mutex<Option<(KeyId, Instant, BucketError)>>,
    current: watch::Sender<Option<KeyId>>,
    /// The manifest says that no plaintext remains, so the cluster has not written any that turns up.
    refuses_plaintext: AtomicBool,
}

impl Keyring {
    /// For the data keys in `bucket`.
    pub fn new(settings: KeySettings, bucket: Arc<dyn Bucket>) -> Arc<Self> {
        let (unwrapped, recalled, loading, current, refuses_plaintext) = Default::default();
        Arc::new(Self { settings, bucket, unwrapped, recalled, loading, current, refuses_plaintext })
    }

    /// Makes the readers and writers of `bucket` use this keyring.
    pub fn attach(self: &Arc<Self>, bucket: Arc<dyn Bucket>) -> KeyedBucket {
        KeyedBucket { bucket, keyring: Some(self.clone()) }
    }

    /// Its settings.
    pub fn settings(&self) -> &KeySettings {
        &self.settings
    }

    /// The key of new objects.
    pub fn current(&self) -> Option<KeyId> {
        *self.current.borrow()
    }

    /// Encrypts new objects with this key.
    pub fn set_current(&self, id: KeyId) {
        self.current.send_if_modified(|current| current.replace(id) != Some(id));
    }

    /// Refuses to read plaintext from now on, unless the manifest's `state` says that some may remain.
    pub fn expect(&self, state: EncryptionState) {
        self.refuses_plaintext.store(!state.plaintext_remains, Ordering::Relaxed);
    }

    /// Undoes [`begin`](Self::begin), because another node has created the cluster without encryption.
    pub fn abandon(&self) {
        self.current.send_if_modified(|current| current.take().is_some());
    }

    /// Reports changes of [`current`](Self::current).
    pub fn watch_current(&self) -> watch::Receiver<Option<KeyId>> {
        self.current.subscribe()
    }

    /// The key with this ID. It makes one request to the key services if the key is not in memory.
    pub async fn key(&self, id: KeyId) -> Result<Arc<DataKey>> {
        let in_memory = || self.unwrapped.lock().get(&id).map(|(key, _)| key.clone());
        if let Some(key) = in_memory() {
            return Ok(key);
        }
        let arrived = Instant::now();
        let mut failure = self.loading.lock().await;
        match (in_memory(), &*failure) {
            (Some(key), _) => return Ok(key),
            (None, Some((failed, at, error))) if *failed == id && *at > arrived => return Err(error.clone()),
            (None, _) => {}
        }
        let load = async {
            let object = match KeyObject::read(&*self.bucket, id).await {
                Ok((object, _)) => object,
                Err(error) => self.recalled(id).ok_or(error)?,
            };
            Ok(self.remember(self.settings.unwrap(&object).await?, object))
        };
        load.await.inspect_err(|error: &BucketError| *failure = Some((id, Instant::now(), error.clone())))
    }

    /// Like [`Self::key`], but also reads the stored wrappings of a key that is in memory.
    pub async fn reload(&self, id: KeyId) -> Result<()> {
        self.key(id).await?;
        self.refresh(&KeyObject::read(&*self.bucket, id).await?.0);
        Ok(())
    }

    /// Makes `object` stand in for the bucket's if that cannot be read.
    pub fn recall(&self, object: KeyObject) {
        *self.recalled.lock() = Some(object);
    }

    fn recalled(&self, id: KeyId) -> Option<KeyObject> {
        self.recalled.lock().clone().filter(|object| object.id == id)
    }

    /// The current key in its wrapped form, if this process has that.
    pub fn current_object(&self) -> Option<KeyObject> {
        let id = self.current()?;
        let unwrapped = self.unwrapped.lock().get(&id).map(|(_, object)| object.clone());
        unwrapped.or_else(|| self.recalled(id))
    }

    /// Replaces the wrapped form of a key in memory with the `stored` one, which may have been rewrapped.
    pub(crate) fn refresh(&self, stored: &KeyObject) {
        if let Some((_, known)) = self.unwrapped.lock().get_mut(&stored.id) {
            known.clone_from(stored);
        }
    }

    fn remember(&self, key: DataKey, object: KeyObject) -> Arc<DataKey> {
        let key = Arc::new(key);
        self.unwrapped.lock().insert(key.id(), (key.clone(), object));
        key
    }

    /// Generates a data key and wraps it, but does not store it.
    pub(super) async fn generate(&self) -> Result<KeyObject> {
        let key = generate()?;
        let created_at = UnixMillis(netsy_runtime::unix_time().as_millis() as i64);
        let wrappings = self.settings.wrap(&key).await?;
        let object = KeyObject { schema_version: SCHEMA_VERSION, id: key.id(), created_at, wrappings };
        self.remember(key, object.clone());
        Ok(object)
    }

    /// Chooses the key of a cluster that is being created: the newest stored one, or else a new one if wrapping keys are
    /// configured. A stored key must be usable, because the bucket may be an encrypted cluster's that lost its manifest.
    pub fn begin(&self) -> BoxFuture<'_, Result<Option<KeyId>>> {
        Box::pin(async move {
            if self.current().is_some() {
                return Ok(self.current());
            }

            let mut stored = vec![];
            for id in KeyObject::list(&*self.bucket).await? {
                stored.push(KeyObject::read(&*self.bucket, id).await?.0);
            }

            let id = match stored.iter().max_by_key(|object| object.created_at) {
                Some(newest) => {
                    let wrappings = self.settings.wrap(&*self.key(newest.id).await?).await?;
                    let is_new = |wrapping: &Wrapping| !newest.wrapped_by().contains(&wrapping.key.as_str());
                    if wrappings.iter().any(is_new) {
                        manage::rewrap(&*self.bucket, &self.settings, newest.id, Others::Keep).await?;
                    }
                    newest.id
                }
                None if self.settings.is_empty() => return Ok(None),
                None => {
                    let object = self.generate().await?;
                    object.write(&*self.bucket, None).await?;
                    object.id
                }
            };

            // A manifest that another node wrote meanwhile takes precedence.
            self.current.send_if_modified(|current| current.is_none() && current.replace(id).is_none());
            Ok(self.current())
        })
    }

    /// Fails unless a new process could unwrap the copy in `backup` of each key in memory.
    pub async fn check_copies(&self, backup: &dyn Bucket) -> Result<()> {
        let ids: Vec<KeyId> = self.unwrapped.lock().keys().copied().collect();
        for id in ids {
            let (object, _) = KeyObject::read(backup, id).await?;
            retried(backup, || self.settings.unwrap(&object)).await?;
        }
        Ok(())
    }

    /// Writes the keys in memory that are missing or damaged in `bucket` back to it, as they were at the last call, and
    /// returns their IDs.
    pub async fn repair(&self, bucket: &dyn Bucket) -> Result<Vec<KeyId>> {
        let known: Vec<_> = self.unwrapped.lock().values().map(|(_, object)| object.clone()).collect();
        let mut repaired = vec![];
        for object in known {
            let stored = bucket.get(&layout::data_key(object.id)).await?;
            let intact = stored.as_ref().and_then(|stored| KeyObject::from_json(&stored.bytes).ok());
            if let Some(intact) = intact.filter(|intact| intact.id == object.id) {
                self.refresh(&intact);
            } else if object.write(bucket, stored.as_ref().map(|stored| &stored.version)).await? {
                repaired.push(object.id);
            }
        }
        Ok(repaired)
    }
}

fn generate() -> Result<DataKey> {
    DataKey::generate().map_err(|reason| BucketError::refused("wrap", layout::DATA_KEYS, reason).of_wrapping_key())
}

/// The key with which to write the object `name`, if the cluster encrypts.
pub(crate) async fn key_to_write(bucket: &KeyedBucket, name: &str) -> Result<Option<Arc<DataKey>>> {
    let Some(keyring) = bucket.keyring() else { return Ok(None) };
    match keyring.current() {
        Some(id) => keyring.key(id).await.map(Some),
        None if keyring.settings.required => {
            let reason =
                "storage.encryption_required is set, but the cluster has no data key: unset it until it has one";
            Err(BucketError::refused("create", name, reason))
        }
        None => Ok(None),
    }
}

/// The key that decrypts the file `name`. A damaged header gives `None`, and is left for the decoder to report.
pub(crate) async fn key_to_read(bucket: &KeyedBucket, name: &str, file: &Bytes) -> Result<Option<Arc<DataKey>>> {
    match Protection::of(file) {
        Ok(Protection::Encrypted(id)) => key_by_id(bucket, name, id).await.map(Some),
        Ok(Protection::Plaintext) => check_plaintext_allowed(bucket, name).map(|()| None),
        Ok(Protection::Empty) | Err(_) => Ok(None),
    }
}

/// Retries through an outage of the key service, as a read of the bucket does.
pub(super) async fn key_by_id(bucket: &KeyedBucket, name: &str, id: KeyId) -> Result<Arc<DataKey>> {
    match bucket.keyring() {
        Some(keyring) => retried(&**bucket, || keyring.key(id)).await,
        None => {
            Err(BucketError::refused("get", name, format_args!("it is encrypted with data key {id}: set {SETTING}")))
        }
    }
}

pub(super) fn check_plaintext_allowed(bucket: &KeyedBucket, name: &str) -> Result<()> {
    let Some(keyring) = bucket.keyring() else { return Ok(()) };
    let reason = if keyring.settings.required {
        "it is not encrypted, and storage.encryption_required is set: find out who wrote it, or unset that"
    } else if keyring.refuses_plaintext.load(Ordering::Relaxed) {
        "it is not encrypted, although the cluster encrypts every object: find out who wrote it, and delete it or put \
         the original back from a backup"
    } else {
        return Ok(());
    };
    Err(BucketError::refused("get", name, reason))
}
