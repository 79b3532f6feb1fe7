//! Discards cached tokens after the machine was suspended.
//!
//! The libraries measure a token's remaining lifetime on a monotonic clock, which stops during suspend. After a resume
//! they would keep sending an expired token for the lifetime that it had left: up to an hour on Google, six on Amazon.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use async_trait::async_trait;
use object_store::CredentialProvider;
use parking_lot::Mutex;

use crate::bucket::Result;

/// Shorter suspends do not matter, because tokens are refreshed minutes before they expire.
const SUSPEND_MIN: Duration = Duration::from_secs(60);

type Provider<T> = Arc<dyn CredentialProvider<Credential = T>>;
type Make<T> = Box<dyn Fn() -> Result<Provider<T>> + Send + Sync>;

/// Wraps the provider that `make` builds, and rebuilds it, with an empty token cache, after a suspend.
pub(crate) fn rebuilt_after_suspend<T: Send + Sync + 'static>(
    make: impl Fn() -> Result<Provider<T>> + Send + Sync + 'static,
) -> Result<Provider<T>> {
    Ok(Arc::new(SuspendAware::new(make)?))
}

struct SuspendAware<T> {
    make: Make<T>,
    made: Mutex<Made<T>>,
}

/// A provider and its creation time, on the monotonic and the wall clock.
struct Made<T> {
    provider: Provider<T>,
    at: Instant,
    wall: SystemTime,
}

impl<T> Made<T> {
    fn now(provider: Provider<T>) -> Self {
        Made { provider, at: Instant::now(), wall: SystemTime::now() }
    }

    /// Also true after a step of the wall clock, where a new token does no harm.
    fn was_suspended(&self) -> bool {
        self.wall.elapsed().unwrap_or_default().abs_diff(self.at.elapsed()) >= SUSPEND_MIN
    }
}

impl<T> SuspendAware<T> {
    fn new(make: impl Fn() -> Result<Provider<T>> + Send + Sync + 'static) -> Result<Self> {
        let made = Mutex::new(Made::now(make()?));
        Ok(SuspendAware { make: Box::new(make), made })
    }

    fn provider(&self) -> Provider<T> {
        let mut made = self.made.lock();
        // If rebuilding fails (a file is missing, say), the old provider reports it once its token is rejected.
        if made.was_suspended()
            && let Ok(provider) = (self.make)()
        {
            *made = Made::now(provider);
        }
        Arc::clone(&made.provider)
    }
}

/// Omits the credentials.
impl<T> fmt::Debug for SuspendAware<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Awake").finish_non_exhaustive()
    }
}

#[async_trait]
impl<T: Send + Sync + 'static> CredentialProvider for SuspendAware<T> {
    type Credential = T;

    async fn get_credential(&self) -> object_store::Result<Arc<T>> {
        let provider = self.provider();
        provider.get_credential().await
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU8, Ordering};

    use object_store::StaticCredentialProvider;

    use super::*;

    #[tokio::test]
    async fn a_token_from_before_a_suspend_is_not_used_after_it() {
        let tokens = AtomicU8::new(0);
        let make = move || -> Result<Provider<u8>> {
            Ok(Arc::new(StaticCredentialProvider::new(tokens.fetch_add(1, Ordering::Relaxed))))
        };
        let awake = SuspendAware::new(make).unwrap();
        assert_eq!(*awake.get_credential().await.unwrap(), 0);
        assert_eq!(*awake.get_credential().await.unwrap(), 0);
        // Simulate an hour's suspend, during which only the wall clock advances.
        awake.made.lock().wall -= Duration::from_secs(3_600);
        assert_eq!(*awake.get_credential().await.unwrap(), 1);
        assert_eq!(*awake.get_credential().await.unwrap(), 1);
    }
}
