//! Tests that a process has every permission that a node needs, with one request for each.

use super::live::{self, Permission, Step};
use super::unique_dir;
use crate::bucket::Bucket;
use std::sync::OnceLock;

/// The first request that failed.
#[derive(Debug, thiserror::Error)]
#[error("cannot {step}: {problem}")]
pub struct NoAccess {
    step: &'static str,
    problem: String,
    /// The permission that the store denied.
    pub missing: Option<Permission>,
}

/// Lists, writes, reads and deletes an object. Each run uses the same key, so a store that denies deletes keeps one object.
#[derive(Debug, Default)]
pub struct AccessCheck {
    dir: OnceLock<String>,
}

impl AccessCheck {
    pub async fn run(&self, bucket: &dyn Bucket) -> Result<(), NoAccess> {
        let dir = unique_dir(netsy_runtime::unix_time().as_secs());
        let dir = dir.map_err(|error| NoAccess { step: "choose a key", problem: error.to_string(), missing: None })?;
        let dir = self.dir.get_or_init(|| dir).clone();

        let mut first_failure = None;
        let mut on_step = |Step { name, problem, missing, .. }| {
            if let Some(problem) = problem {
                first_failure.get_or_insert(NoAccess { step: name, problem, missing });
            }
        };
        live::check_permissions(bucket, dir, &mut on_step).await;
        first_failure.map_or(Ok(()), Err)
    }
}
