//! Keeps using the current credentials while a refresh is in progress or failing.
//!
//! The libraries refresh credentials minutes before they expire, and make every call to the store wait for the refresh
//! or fail with it. A token service that hangs or restarts would then cut a node off from a bucket that still accepts
//! its credentials.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use futures::FutureExt;
use object_store::CredentialProvider;
use parking_lot::Mutex;

use super::Errors;
use super::failure::classified;
use crate::provider::chain;

/// How long credentials stay usable after a provider returned them: providers refresh at least four minutes before
/// expiry. With shorter-lived credentials, a call may be rejected and is then retried.
const VALID_FOR: Duration = Duration::from_secs(180);
/// Backoff after a failed refresh.
const RETRY_PAUSE: Duration = Duration::from_secs(5);

type Last<T> = Mutex<Option<(Arc<T>, Instant)>>;

struct Fallback<T> {
    inner: Arc<dyn CredentialProvider<Credential = T>>,
    /// The credentials that `inner` last returned, and when.
    last: Arc<Last<T>>,
    /// When `inner` last failed. Locked during a refresh, so that only one runs at a time.
    failed: Arc<tokio::sync::Mutex<Option<Instant>>>,
    errors: Arc<Errors>,
}

/// Wraps `inner`, falling back to its last credentials when it cannot return any immediately.
pub fn with_fallback<T: Send + Sync + 'static>(
    inner: Arc<dyn CredentialProvider<Credential = T>>,
    errors: Arc<Errors>,
) -> Arc<dyn CredentialProvider<Credential = T>> {
    Arc::new(Fallback { inner, last: Arc::default(), failed: Arc::default(), errors })
}

/// Omits the credentials.
impl<T> fmt::Debug for Fallback<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Kept").finish_non_exhaustive()
    }
}

#[async_trait]
impl<T: Send + Sync + 'static> CredentialProvider for Fallback<T> {
    type Credential = T;

    async fn get_credential(&self) -> object_store::Result<Arc<T>> {
        let last = self.last.lock().clone().filter(|(_, fetched_at)| fetched_at.elapsed() < VALID_FOR);
        let Some((last, _)) = last else { return fetch(&*self.inner, &self.last, &self.errors).await };
        // If it is locked, a refresh is already running.
        let Ok(mut failed_at) = Arc::clone(&self.failed).try_lock_owned() else { return Ok(last) };
        if failed_at.is_some_and(|at| at.elapsed() < RETRY_PAUSE) {
            return Ok(last);
        }

        let inner = Arc::clone(&self.inner);
        let cached = Arc::clone(&self.last);
        let errors = Arc::clone(&self.errors);
        let mut refresh = async move {
            *failed_at = match fetch(&*inner, &cached, &errors).await {
                Ok(_) => None,
                Err(error) => {
                    tracing::warn!(
                        event = "credentials_not_renewed",
                        error = %chain(&error),
                        "could not refresh object storage credentials; using the old ones while they are valid"
                    );
                    Some(Instant::now())
                }
            };
        }
        .boxed();

        // Usually `inner` has them cached. Otherwise the fetch continues in the background.
        if (&mut refresh).now_or_never().is_none() {
            tokio::spawn(refresh);
        }

        let newest = self.last.lock().as_ref().map(|(credential, _)| Arc::clone(credential));
        Ok(newest.unwrap_or(last))
    }
}

async fn fetch<T>(
    inner: &dyn CredentialProvider<Credential = T>,
    last: &Last<T>,
    errors: &Errors,
) -> object_store::Result<Arc<T>> {
    let fetched = inner.get_credential().await.map_err(|error| classified(&error));
    errors.renewal.record(&fetched);

    let found = fetched?;
    *last.lock() = Some((Arc::clone(&found), Instant::now()));
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Clone, Copy, Debug)]
    enum Now {
        Gives(u8),
        Fails,
        Hangs,
    }

    #[derive(Debug)]
    struct Service(Mutex<Now>);

    #[async_trait]
    impl CredentialProvider for Service {
        type Credential = u8;

        async fn get_credential(&self) -> object_store::Result<Arc<u8>> {
            let now = *self.0.lock();
            match now {
                Now::Gives(number) => Ok(Arc::new(number)),
                Now::Fails => Err(object_store::Error::Generic { store: "test", source: "no token".into() }),
                Now::Hangs => std::future::pending().await,
            }
        }
    }

    /// The credentials returned as the service goes through `steps`. 0 stands for an error.
    async fn given(steps: &[Now]) -> Vec<u8> {
        let service = Arc::new(Service(Mutex::new(Now::Fails)));
        let cached = with_fallback::<u8>(service.clone(), Arc::default());
        let mut all = Vec::new();
        for &step in steps {
            *service.0.lock() = step;
            let got = tokio::time::timeout(Duration::from_secs(10), cached.get_credential()).await;
            all.push(got.expect("nobody waits for the service").map_or(0, |number| *number));
        }
        all
    }

    #[tokio::test]
    async fn valid_credentials_are_used_while_the_service_fails_or_hangs() {
        assert_eq!(given(&[Now::Fails, Now::Gives(1), Now::Gives(2), Now::Fails, Now::Fails]).await, [0, 1, 2, 2, 2]);
        assert_eq!(given(&[Now::Gives(1), Now::Hangs, Now::Hangs]).await, [1, 1, 1]);
    }

    #[tokio::test]
    async fn a_failed_renewal_is_reported_until_one_succeeds() {
        let service = Arc::new(Service(Mutex::new(Now::Gives(1))));
        let errors = Arc::new(Errors::default());
        let provider = Fallback::<u8> {
            inner: service.clone(),
            last: Arc::default(),
            failed: Arc::default(),
            errors: errors.clone(),
        };

        for (step, is_reported) in [(Now::Gives(1), false), (Now::Fails, true), (Now::Gives(2), false)] {
            *service.0.lock() = step;
            // Skips the backoff.
            *provider.failed.lock().await = None;

            provider.get_credential().await.expect("the new credentials or the old ones");
            assert_eq!(errors.renewal.is_set(), is_reported, "{step:?}");
        }
    }
}
