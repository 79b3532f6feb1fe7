//! Wrapping keys: a file, or a key in a key service that never reveals it.

mod aws;
mod azure;
mod azure_cli;
mod file;
mod gcp;
mod identity;
mod name_error;
mod service;
mod transit;

pub use file::LocalKey;
pub use name_error::{InsecureUrl, InvalidKeyName};
pub use zeroize::Zeroizing;

use super::Wrapping;
use crate::format::DataKey;
use async_trait::async_trait;
use netsy_objects::bucket::ErrorKind;
use netsy_objects::layout::KeyId;
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

/// The limit of one unwrapping, with the request for credentials. A starting node waits this long in an outage.
const UNWRAP_TIMEOUT: Duration = Duration::from_secs(5);

/// Why a wrapping key did not wrap or unwrap. It holds no secret.
#[derive(Clone, Debug)]
pub struct Failure {
    /// `Unavailable` if a retry may succeed, otherwise `Refused`.
    pub kind: ErrorKind,
    /// What went wrong.
    pub reason: String,
}

impl Failure {
    /// A permanent failure.
    pub fn refused(reason: impl Display) -> Self {
        Self { kind: ErrorKind::Refused, reason: reason.to_string() }
    }

    /// A transient failure.
    pub fn unavailable(reason: impl Display) -> Self {
        Self { kind: ErrorKind::Unavailable, reason: reason.to_string() }
    }
}

/// Encrypts and decrypts data keys.
#[async_trait]
pub trait WrappingKey: Send + Sync {
    /// As it was configured: its kind, a colon and its location.
    fn name(&self) -> &str;

    /// The name under which its wrappings are stored. `None` for a key file that cannot be read.
    async fn stored_name(&self) -> Option<String> {
        Some(self.name().to_owned())
    }

    /// Encrypts a data key, bound to its ID where the service can do that.
    async fn wrap(&self, id: KeyId, secret: &[u8; 32]) -> Result<Wrapping, Failure>;

    /// The inverse of [`wrap`](Self::wrap).
    async fn unwrap(&self, id: KeyId, wrapping: &Wrapping) -> Result<Zeroizing<Vec<u8>>, Failure>;
}

pub(super) fn parse(name: &str) -> Result<Arc<dyn WrappingKey>, InvalidKeyName> {
    let (kind, location) = name.split_once(':').unwrap_or_default();
    let name = format!("{}:{location}", kind.to_ascii_lowercase());
    Ok(match kind.to_ascii_lowercase().as_str() {
        _ if name.contains(char::is_control) => return Err(InvalidKeyName::ControlCharacter),
        "file" => Arc::new(file::KeyFile::new(name, location)?),
        "awskms" => Arc::new(aws::AwsKms::new(name, location)?),
        "gcpkms" => Arc::new(gcp::CloudKms::new(name, location)?),
        "azurekv" => Arc::new(azure::KeyVault::new(name, location)?),
        "transit" => Arc::new(transit::Transit::new(name, location)?),
        _ => return Err(InvalidKeyName::UnknownKind),
    })
}

/// The wrappings that `key` may open: its own, or else all of its kind, because one key can have several names.
pub(super) fn candidates<'a>(key: &dyn WrappingKey, wrappings: &'a [Wrapping]) -> Vec<&'a Wrapping> {
    let has_own = wrappings.iter().any(|wrapping| wrapping.key == key.name());
    let kind = key.name().split(':').next();
    let fits = |name: &str| if has_own { name == key.name() } else { name.split(':').next() == kind };
    wrappings.iter().filter(|wrapping| fits(&wrapping.key)).collect()
}

/// Unwraps within a time limit, and checks that the result is the key with this ID.
pub(super) async fn unwrap(key: &dyn WrappingKey, id: KeyId, wrapping: &Wrapping) -> Result<DataKey, Failure> {
    let unwrapped = tokio::time::timeout(UNWRAP_TIMEOUT, key.unwrap(id, wrapping)).await;
    let secret =
        unwrapped.map_err(|_| Failure::unavailable(format_args!("no response within {UNWRAP_TIMEOUT:?}")))??;
    let found = secret[..].try_into().ok().map(DataKey::new);
    found.filter(|found| found.id() == id).ok_or_else(|| Failure::refused("it yields another data key"))
}

/// The associated data of a wrapping.
fn context(id: KeyId) -> String {
    format!("netsy data key {id}")
}
