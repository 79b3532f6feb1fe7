//! Rebuilds a credential provider when one of its files is rewritten.
//!
//! The libraries read keys once, and token files only when their credentials expire.

use std::fmt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant, SystemTime};

use async_trait::async_trait;
use futures::future::BoxFuture;
use object_store::CredentialProvider;
use parking_lot::Mutex;

use super::Errors;
use crate::bucket::{BucketError, Result};
use crate::provider::chain;

/// How often requests check the files.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// A file that was modified more recently may be incomplete, and a truncated secret looks like a valid one.
const FILE_AGE_MIN: Duration = Duration::from_secs(1);
/// Backoff before files that gave no credentials are tried again unchanged: the fault may be the token service's.
const RETRY_PAUSE: Duration = Duration::from_secs(5);

pub(crate) type Provider<T> = Arc<dyn CredentialProvider<Credential = T>>;
type Make<T> = Box<dyn Fn() -> BoxFuture<'static, Result<Provider<T>>> + Send + Sync>;

/// Sends one request to the store with these credentials.
pub(crate) type Trial<T> = Box<dyn Fn(Provider<T>) -> BoxFuture<'static, Result<()>> + Send + Sync>;
/// Filled once the store's client can be built, which needs the provider first.
pub(crate) type TrialSlot<T> = Arc<OnceLock<Trial<T>>>;

/// Identifies the contents of a file, also if it is replaced through a symbolic link, as Kubernetes does.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Stamp {
    inode: u64,
    length: u64,
    modified: SystemTime,
    /// Differs even if a copy preserves `modified`.
    changed: (i64, i64),
}

impl Stamp {
    /// `None` for a missing or empty file.
    fn of(path: &Path) -> Option<Stamp> {
        let file = std::fs::metadata(path).ok().filter(|file| file.is_file() && file.len() > 0)?;
        let changed = (file.ctime(), file.ctime_nsec());
        Some(Stamp { inode: file.ino(), length: file.len(), modified: file.modified().ok()?, changed })
    }

    fn is_recent(&self) -> bool {
        self.modified.elapsed().is_ok_and(|age| age < FILE_AGE_MIN)
    }
}

type Stamps = Vec<Option<Stamp>>;

fn stamps(paths: &[PathBuf]) -> Stamps {
    paths.iter().map(|path| Stamp::of(path)).collect()
}

/// The files that a provider is built from. They need not exist.
pub(super) struct Files {
    paths: Vec<PathBuf>,
    /// As they were before the current provider was built.
    loaded: Stamps,
    checked: Instant,
    /// The files that last gave no credentials, and when.
    failed: Option<(Stamps, Instant)>,
    errors: Arc<Errors>,
}

impl Files {
    /// Call this before building the first provider, so that no change is missed.
    pub(super) fn new(paths: Vec<PathBuf>, errors: Arc<Errors>) -> Files {
        Files { loaded: stamps(&paths), paths, checked: Instant::now(), failed: None, errors }
    }

    /// Uses `first` until the files change, and then what `make` builds, once that has returned credentials and those pass
    /// the `trial`, if there is one.
    pub(super) fn watch<T: Send + Sync + 'static>(
        self,
        first: Provider<T>,
        make: Make<T>,
        trial: TrialSlot<T>,
    ) -> Provider<T> {
        if self.paths.is_empty() {
            return first;
        }
        Arc::new(Rereading { current: Mutex::new(first), files: tokio::sync::Mutex::new(self), make, trial })
    }

    /// The new stamps, if it is time to read the files again.
    async fn rewritten(&mut self) -> Option<Stamps> {
        if self.checked.elapsed() < CHECK_INTERVAL {
            return None;
        }
        self.checked = Instant::now();
        let paths = self.paths.clone();
        let found = netsy_runtime::spawn_blocking(move || stamps(&paths)).await.ok()?;
        if found == self.loaded {
            // A symbolic link may lead to the loaded file again, which needs no reload.
            self.errors.files.clear();
        }

        // A file that was only removed or emptied is about to be written. Without it, the chain would go on to another
        // identity, such as the machine's.
        let is_new = found.iter().zip(&self.loaded).any(|(found, loaded)| found.is_some() && found != loaded);
        if !is_new && found != self.loaded {
            self.errors.files.set("a credentials file was removed or emptied");
        }

        let is_recent = found.iter().flatten().any(Stamp::is_recent);
        let just_failed = self.failed.as_ref().is_some_and(|(tried, at)| *tried == found && at.elapsed() < RETRY_PAUSE);
        (is_new && !is_recent && !just_failed).then_some(found)
    }

    /// Logs once for each version of the files.
    fn fail(&mut self, found: Stamps, error: &str) {
        if self.failed.as_ref().is_none_or(|(tried, _)| *tried != found) {
            tracing::warn!(
                event = "credentials_file_unusable",
                error = %error,
                "the rewritten credentials file provides no working credentials; using the old ones"
            );
        }
        self.failed = Some((found, Instant::now()));
        self.errors.files.set(error);
    }
}

/// Why the rewritten files provide no working credentials.
#[derive(Debug, thiserror::Error)]
enum Unusable {
    #[error("{}", .0.reason)]
    Bucket(#[from] BucketError),
    #[error("{}", chain(.0))]
    Provider(#[from] object_store::Error),
}

struct Rereading<T> {
    current: Mutex<Provider<T>>,
    /// Locked during a rebuild, while other requests use `current`.
    files: tokio::sync::Mutex<Files>,
    make: Make<T>,
    trial: TrialSlot<T>,
}

impl<T: Send + Sync + 'static> Rereading<T> {
    /// The provider of the rewritten files, or why the current one stays. A new IAM key takes seconds to work.
    async fn replacement(&self) -> std::result::Result<Provider<T>, Unusable> {
        let provider = (self.make)().await?;
        provider.get_credential().await?;
        let current = Arc::clone(&*self.current.lock());
        // Credentials that no longer work are not worth keeping.
        if let Some(trial) = self.trial.get()
            && trial(current).await.is_ok()
        {
            trial(Arc::clone(&provider)).await?;
        }
        Ok(provider)
    }
}

/// Omits the credentials.
impl<T> fmt::Debug for Rereading<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Rereading").finish_non_exhaustive()
    }
}

#[async_trait]
impl<T: Send + Sync + 'static> CredentialProvider for Rereading<T> {
    type Credential = T;

    async fn get_credential(&self) -> object_store::Result<Arc<T>> {
        if let Ok(mut files) = self.files.try_lock()
            && let Some(found) = files.rewritten().await
        {
            match self.replacement().await {
                Ok(provider) => {
                    *self.current.lock() = provider;
                    files.loaded = found;
                    files.errors.files.clear();
                    tracing::info!(event = "credentials_reloaded", "using the credentials of the rewritten file");
                }
                Err(error) => files.fail(found, &error.to_string()),
            }
        }
        let current = Arc::clone(&*self.current.lock());
        current.get_credential().await
    }
}

#[cfg(test)]
mod tests {
    use object_store::StaticCredentialProvider;

    use super::*;
    use crate::bucket::BucketError;

    /// The credential is the number in the file.
    fn read(path: &Path) -> Result<Provider<u8>> {
        let text = std::fs::read_to_string(path).unwrap_or_default();
        let number: u8 = text.parse().map_err(|_| BucketError::refused("open", "", "no number"))?;
        Ok(Arc::new(StaticCredentialProvider::new(number)))
    }

    #[tokio::test]
    async fn only_a_usable_file_replaces_the_credentials() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("credentials");
        std::fs::write(&path, "1").unwrap();
        let errors = Arc::new(Errors::default());
        let files = Files::new(vec![path.clone()], errors.clone());
        let source = path.clone();
        let make: Make<u8> = Box::new(move || Box::pin(std::future::ready(read(&source))));
        // The store accepts only odd numbers and 22.
        let trial: Trial<u8> = Box::new(|provider| {
            Box::pin(async move {
                let number = *provider.get_credential().await.unwrap();
                (number % 2 == 1 || number == 22).then_some(()).ok_or(BucketError::refused("get", "", "unknown key"))
            })
        });
        let provider = files.watch(read(&path).unwrap(), make, Arc::new(OnceLock::from(trial)));
        for (text, expected) in [("", 1), ("half", 1), ("8", 1), ("22", 22), ("3x", 22), ("44", 22), ("3", 3)] {
            std::fs::write(&path, text).unwrap();
            let file = std::fs::File::options().write(true).open(&path).unwrap();
            file.set_modified(SystemTime::now() - 2 * FILE_AGE_MIN).unwrap();
            tokio::time::sleep(CHECK_INTERVAL).await;
            assert_eq!(*provider.get_credential().await.unwrap(), expected, "{text:?}");

            let is_rejected = text != expected.to_string();
            assert_eq!(errors.files.is_set(), is_rejected, "{text:?}");
        }
    }
}
