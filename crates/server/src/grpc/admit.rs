//! Checks a call's metadata before its handler runs.

use crate::grpc::call::{CallLimits, CallSite};
use crate::metrics::Metrics;
use crate::site::Site;
use http::HeaderMap;
use netsy_service::errors::invalid_client_api_version;
use netsy_service::rpc::Flow;
use netsy_service::status::Status;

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
    // Drop the patch number, which would create many series.
    let label = version.match_indices('.').nth(1).map_or(version, |(at, _)| &version[..at]);
    let minor = label.strip_prefix('v').unwrap_or(label).strip_prefix("3.");
    let is_number = |minor: &str| (1..=2).contains(&minor.len()) && minor.bytes().all(|b| b.is_ascii_digit());
    if minor.is_some_and(is_number) { label } else { "other" }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_labels_have_bounded_cardinality() {
        assert_eq!(version_label("3.5.9"), "3.5");
        assert_eq!(version_label("3.6"), "3.6");
        for other in ["3.123456.1", "3.901", "30001", "v1v2v", "nonsense", ""] {
            assert_eq!(version_label(other), "other");
        }
    }
}
