//! Credentials for object storage and key services, from each provider's full default chain.

pub mod aws;
#[cfg(feature = "aws-profile")]
mod aws_profile;
pub(crate) mod azure;
mod failure;
pub mod gcp;
mod keep;
mod reread;
mod sleep;

use std::time::Duration;

use netsy_runtime::last_error::LastError;
use object_store::RetryConfig;

pub(crate) use self::failure::{REJECTED, UNOBTAINABLE};
pub use self::failure::{failure_kind, has_transient_code};
pub use self::keep::with_fallback;
use self::reread::Files;
pub(crate) use self::reread::{Provider, Trial, TrialSlot};
use self::sleep::rebuilt_after_suspend;
use crate::variables::Variables;

/// Timeout of one call to a token or metadata service.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(5);

/// The failures that working credentials hide. The errors may quote a file or a token service, so they are not for the status.
#[derive(Debug, Default)]
pub struct Errors {
    /// Why the files that are on disk now give no working credentials.
    pub(crate) files: LastError,
    pub(crate) renewal: LastError,
}

/// Few retries, because these services either respond quickly or do not exist.
fn retry() -> RetryConfig {
    RetryConfig { max_retries: 3, retry_timeout: Duration::from_secs(10), ..RetryConfig::default() }
}

/// An environment variable, unless it is unset or empty.
pub fn env(name: &str) -> Option<String> {
    Variables::Standard.get(name)
}
