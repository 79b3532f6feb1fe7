//! Replaces TLS settings when their files change, and warns before certificates expire.

use super::files::TlsError;
use super::material::ExpiryWarning;
use parking_lot::{Mutex, RwLock};
use rustls::pki_types::UnixTime;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// How often the files are checked for changes.
pub const RELOAD_INTERVAL: Duration = Duration::from_secs(5);

const EXPIRY_WARNING_INTERVAL: Duration = Duration::from_secs(24 * 3600);

/// The result of checking the files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reload {
    /// They are unchanged, or contain a certificate that is about to become valid, which a later reload picks up.
    Unchanged,
    /// New connections use their new contents.
    Replaced,
    /// They changed and are invalid. The previous contents stay in use.
    Rejected(TlsError),
}

/// The last valid settings that were built from some files.
pub(super) struct Reloadable<T> {
    current: RwLock<Arc<T>>,
    /// The last error, so that it is logged once.
    rejected: Mutex<Option<TlsError>>,
}

impl<T> Reloadable<T> {
    pub(super) fn new(value: T) -> Self {
        Self { current: RwLock::new(Arc::new(value)), rejected: Mutex::new(None) }
    }

    pub(super) fn get(&self) -> Arc<T> {
        self.current.read().clone()
    }

    /// `load` returns `None` if nothing changed.
    pub(super) fn update(&self, load: impl FnOnce(&T) -> Result<Option<T>, TlsError>) -> Reload {
        // This lock also keeps two reloads from both replacing the settings.
        let mut rejected = self.rejected.lock();
        let loaded = load(&self.get());
        let previous = std::mem::replace(&mut *rejected, loaded.as_ref().err().cloned());
        match loaded {
            Ok(None) => Reload::Unchanged,
            Ok(Some(value)) => {
                *self.current.write() = Arc::new(value);
                tracing::info!(event = "certificates_reloaded", "certificates reloaded: new connections use them");
                Reload::Replaced
            }
            Err(error) => {
                if previous.as_ref() != Some(&error) {
                    tracing::error!(
                        event = "certificates_rejected",
                        %error,
                        "the changed certificates are unusable: the previous ones stay in use"
                    );
                }
                Reload::Rejected(error)
            }
        }
    }
}

/// Certificates that come from files.
pub trait CertificateFiles: Send + Sync + 'static {
    fn reload(&self) -> Reload;

    /// Reloads the files, and fails if a node that started with them now would exit or be refused. Blocks.
    fn check(&self) -> Result<(), TlsError>;

    /// Whether a client that knows the node as `host` accepts the name in its certificate.
    fn covers(&self, host: &str) -> bool;

    /// Whether a client that trusts the same CAs as the node accepts the issuer of its certificate.
    fn is_from_trusted_ca(&self) -> bool;

    /// Describes the certificates that expire soon. `now` is in seconds of Unix time.
    fn warnings(&self, now: i64) -> Vec<ExpiryWarning>;
}

pub(super) fn warn(source: &impl CertificateFiles) {
    for warning in source.warnings(UnixTime::now().as_secs() as i64) {
        tracing::warn!(event = "certificate_warning", "{}", warning.message);
    }
}

/// Reloads every `interval`, and repeats expiry warnings daily.
pub(super) async fn watch(source: Arc<impl CertificateFiles>, interval: Duration) {
    let mut warned = Instant::now();
    loop {
        tokio::time::sleep(interval).await;
        let reloading = source.clone();
        if tokio::task::spawn_blocking(move || reloading.reload()).await.is_err() {
            tracing::error!(event = "certificates_panicked", "the certificate reload panicked: please report this");
        }
        if warned.elapsed() >= EXPIRY_WARNING_INTERVAL {
            warned = Instant::now();
            warn(&*source);
        }
    }
}
