//! The cloud credentials of one wrapping key.

use super::Failure;
use futures::future::BoxFuture;
use netsy_objects::bucket::ErrorKind;
use netsy_objects::credentials;
use object_store::CredentialProvider;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;

/// Ends a request for credentials that nobody waits for any more.
const FETCH_TIMEOUT: Duration = Duration::from_secs(60);

type Provider<T> = Arc<dyn CredentialProvider<Credential = T>>;

/// Keeps one provider, and with it the credentials that it has cached.
pub(super) struct Identity<T>(Mutex<Option<Provider<T>>>);

impl<T: Send + Sync + 'static> Identity<T> {
    pub(super) fn new() -> Self {
        Self(Mutex::new(None))
    }

    /// Runs `build` only if there is no provider.
    ///
    /// The request outlives a caller that times out, so credentials that take longer than one attempt serve the next.
    pub(super) async fn get(&self, build: BoxFuture<'_, Result<Provider<T>, Failure>>) -> Result<Arc<T>, Failure> {
        let provider = {
            let mut kept = self.0.lock().await;
            let provider = match (*kept).clone() {
                Some(provider) => provider,
                None => credentials::with_fallback(build.await?, Arc::default()),
            };
            *kept = Some(provider.clone());
            provider
        };
        let fetch = tokio::spawn(async move { tokio::time::timeout(FETCH_TIMEOUT, provider.get_credential()).await });
        let failure = match fetch.await {
            Ok(Ok(Ok(credential))) => return Ok(credential),
            Ok(Ok(Err(error))) => Failure::from(error),
            Ok(Err(_)) => Failure::unavailable(format_args!("no credentials within {FETCH_TIMEOUT:?}")),
            Err(error) => Failure::unavailable(error),
        };
        *self.0.lock().await = None;
        Err(failure)
    }

    /// After a refusal, the next request reads the credentials again: they may have been replaced.
    pub(super) async fn forget_after(&self, failure: Option<&Failure>) {
        if failure.is_some_and(|failure| failure.kind == ErrorKind::Refused) {
            *self.0.lock().await = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use async_trait::async_trait;
    use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
    use tokio::sync::{Notify, OnceCell};

    /// Caches its credentials, which it obtains once `ready` is notified.
    #[derive(Debug, Default)]
    struct Slow {
        ready: Notify,
        cached: OnceCell<Arc<u8>>,
        builds: AtomicUsize,
        fetches: AtomicUsize,
    }

    #[async_trait]
    impl CredentialProvider for Slow {
        type Credential = u8;

        async fn get_credential(&self) -> object_store::Result<Arc<u8>> {
            let fetch = || async {
                self.fetches.fetch_add(1, SeqCst);
                self.ready.notified().await;
                Arc::new(7)
            };
            Ok(self.cached.get_or_init(fetch).await.clone())
        }
    }

    fn build(slow: &Arc<Slow>) -> BoxFuture<'_, Result<Provider<u8>, Failure>> {
        Box::pin(async move {
            slow.builds.fetch_add(1, SeqCst);
            Ok(slow.clone() as Provider<u8>)
        })
    }

    #[tokio::test]
    async fn credentials_that_outlast_one_attempt_serve_the_next() {
        let identity = Identity::<u8>::new();
        let slow = Arc::new(Slow::default());
        assert!(tokio::time::timeout(Duration::from_millis(20), identity.get(build(&slow))).await.is_err());
        slow.ready.notify_one();
        assert_eq!(*identity.get(build(&slow)).await.expect("credentials"), 7);
        assert_eq!((slow.builds.load(SeqCst), slow.fetches.load(SeqCst)), (1, 1));
        for (failure, builds) in [(Failure::unavailable("throttled"), 1), (Failure::refused("denied"), 2)] {
            identity.forget_after(Some(&failure)).await;
            identity.get(build(&slow)).await.expect("credentials");
            assert_eq!(slow.builds.load(SeqCst), builds);
        }
    }
}
