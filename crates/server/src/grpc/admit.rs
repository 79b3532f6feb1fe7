//! Checks a call's metadata before its handler runs.

use crate::grpc::call::{CallLimits, CallSite};
use crate::metrics::Metrics;
use crate::site::Site;
use http::HeaderMap;
use netsy_service::errors::invalid_client_api_version;
use netsy_service::rpc::Flow;
use netsy_service::status::Status;

/// The longest client version that can become a metric label.
const VERSION_BYTES_MAX: usize = 16;

impl CallSite for Site {
    fn metrics(&self) -> &Metrics {
        &self.metrics
    }

    fn limits(&self) -> CallLimits {
        self.limits
    }

    fn admit(&self, flow: Flow, headers: &HeaderMap) -> Result<(), Status> {
        let version = headers.get("client-api-version").map(|version| std::str::from_utf8(version.as_bytes()));
        let version = version.transpose().map_err(|_| invalid_client_api_version())?;
        self.metrics.client_request(flow, version.map(version_label));
        Ok(())
    }
}

/// The metric label for a client's API version. Anything that is not a version becomes "other", to bound cardinality.
fn version_label(version: &str) -> &str {
    let is_version = version.len() <= VERSION_BYTES_MAX
        && version.starts_with(['3', 'v'])
        && version.bytes().all(|b| b.is_ascii_digit() || b == b'.' || b == b'v');
    // Drop the patch number, which would create many series.
    let minor = version.match_indices('.').nth(1).map_or(version, |(at, _)| &version[..at]);
    if is_version && minor.len() <= 5 { minor } else { "other" }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_labels_have_bounded_cardinality() {
        assert_eq!(version_label("3.5.9"), "3.5");
        assert_eq!(version_label("3.6"), "3.6");
        assert_eq!(version_label("3.123456.1"), "other");
        assert_eq!(version_label("nonsense"), "other");
        assert_eq!(version_label(""), "other");
    }
}
