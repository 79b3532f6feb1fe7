//! Cheaper checks of a store's write conditions than the whole probe.

use super::{ProbeFailed, Scope, probe_with, resolved_create, unfit_remedy, unique_dir};
use crate::bucket::{Bucket, BucketError};
use crate::layout::PROBE_PREFIX;
use crate::resolve::Resolved;

/// Checks each write condition and finds the store's ETag format, but runs no races, which take seconds on some stores.
/// For a store that has passed [`probe`](super::probe), or will before a node registers.
pub async fn probe_conditions(bucket: &dyn Bucket) -> Result<(), ProbeFailed> {
    probe_with(bucket, Scope::WithoutRaces).await
}

/// Like [`probe_conditions`], but passes a version with a known defect. For a node that already runs on the store: refusing
/// it would save no write, and its cluster must run to move elsewhere. The node reports the defect instead.
pub async fn probe_for_restart(bucket: &dyn Bucket) -> Result<(), ProbeFailed> {
    probe_with(bucket, Scope::OnlyConditions).await
}

/// Repeats the probe's create-only check under a running cluster, because a bucket's settings can change.
#[derive(Debug, Default)]
pub struct ConditionCheck {
    /// The last check's object, until it is deleted. No other is created meanwhile.
    leftover: Option<String>,
}

impl ConditionCheck {
    /// Returns the finding and its remedy if the store ignores the condition. Costs two PUTs, a GET and a DELETE.
    pub async fn run(&mut self, bucket: &dyn Bucket) -> Result<Option<String>, BucketError> {
        if !bucket.needs_probe() {
            return Ok(None);
        }
        self.delete_leftovers(bucket).await?;

        // A new key each time: a delayed DELETE of a reused one would look like an ignored condition.
        let dir = unique_dir(netsy_runtime::unix_time().as_secs());
        let key = dir.map_err(|why| BucketError::unavailable("create", PROBE_PREFIX, why))? + "recheck";
        self.leftover = Some(key.clone());

        let vanished = || BucketError::unavailable("create", &key, "the object cannot be found after it was written");
        let Resolved::Mine(_) = resolved_create(bucket, &key, "first").await? else { return Err(vanished()) };
        let mut repeated = resolved_create(bucket, &key, "second").await?;
        if matches!(repeated, Resolved::Mine(_)) {
            // Someone may have deleted the first object, as when the prefix is emptied.
            repeated = resolved_create(bucket, &key, "third").await?;
        }

        let finding = match repeated {
            Resolved::Theirs(_) => None,
            Resolved::Missing => return Err(vanished()),
            Resolved::Mine(version) => Some(format!(
                "a create-only write (If-None-Match: *) replaced an object in {}. {}",
                bucket.describe(),
                unfit_remedy(version.in_versioned_bucket)
            )),
        };

        if let Err(error) = self.delete_leftovers(bucket).await {
            tracing::debug!(%error, "the next bucket check will delete this one's object");
        }
        Ok(finding)
    }

    async fn delete_leftovers(&mut self, bucket: &dyn Bucket) -> Result<(), BucketError> {
        if let Some(key) = &self.leftover {
            bucket.delete(key).await?;
        }
        self.leftover = None;
        Ok(())
    }
}
