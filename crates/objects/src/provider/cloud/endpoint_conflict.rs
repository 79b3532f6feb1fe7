//! Chooses between `storage.endpoint` and a different `AWS_ENDPOINT_URL_S3`.
//!
//! The file takes precedence. Earlier releases preferred the variable, so a cluster may exist at the variable's
//! endpoint, and an upgraded node must not start an empty one beside it.

use super::CloudBucket;
use crate::bucket::{Bucket, BucketError, Result};
use crate::layout;

pub(super) const VARIABLE: &str = "AWS_ENDPOINT_URL_S3";

/// Whether the cluster's data is at the variable's endpoint. `of_variable` is an error if that URL is not allowed.
pub(super) async fn cluster_is_at_variable(of_file: &CloudBucket, of_variable: Result<CloudBucket>) -> Result<bool> {
    // `has_cluster` fails only on a retryable error. A missing bucket or denied access counts as no cluster.
    let checked = match of_variable {
        Ok(bucket) => has_cluster(&bucket).await,
        Err(error) => Err(error),
    };
    let at_variable = match checked {
        Ok(at_variable) => at_variable,
        Err(_) if has_cluster(of_file).await? => false,
        Err(error) => {
            let reason = format!(
                "{VARIABLE} differs from storage.endpoint and could not be checked for an existing cluster: unset it, \
                 or set both to the store that has the data ({})",
                error.reason
            );
            return Err(BucketError { reason, ..error });
        }
    };

    let consequence = if at_variable {
        "is used, because this cluster's data is there: set storage.endpoint to its value"
    } else {
        "is ignored: unset it"
    };
    let warning = format!("{VARIABLE} differs from storage.endpoint and {consequence}");
    tracing::warn!(event = "config_warning", "{warning}");
    Ok(at_variable)
}

async fn has_cluster(bucket: &CloudBucket) -> Result<bool> {
    match bucket.get(layout::CLUSTER).await {
        Ok(manifest) => Ok(manifest.is_some()),
        // No such bucket, or no access: a node with these settings cannot have used it.
        Err(error) if !error.is_retryable() => Ok(false),
        Err(error) => Err(error),
    }
}
