//! Deletes the objects of one run of `scripts/test-bucket`.
//!
//! It opens the bucket with netsy's own client, so that it finds the same credentials and endpoint as the nodes did.

use anyhow::{Result, bail, ensure};
use netsy_objects::{BucketConfig, Provider};
use std::time::Duration;

const UUID_CHARACTERS: usize = 36;
const LISTING_OBJECTS_MAX: usize = 1_000;
/// A run writes a few hundred objects.
const LISTINGS_MAX: usize = 30;
/// A store can still apply a write after its sender was killed.
const LATE_WRITE_WAIT: Duration = Duration::from_secs(1);

/// Where the run's objects are.
#[derive(clap::Args)]
pub struct Location {
    /// s3, gcs or azure.
    #[arg(long, value_parser = parse_provider)]
    provider: Provider,
    #[arg(long)]
    bucket: String,
    /// The run's prefix, whose last segment is netsy-test-UUID.
    #[arg(long)]
    prefix: String,
}

fn parse_provider(name: &str) -> Result<Provider> {
    match name {
        "s3" => Ok(Provider::S3),
        "gcs" => Ok(Provider::Gcs),
        "azure" => Ok(Provider::Azure),
        _ => bail!("choose s3, gcs or azure"),
    }
}

/// Deletes objects until the prefix is empty. Refuses a prefix that is not a run's.
pub async fn delete(location: &Location) -> Result<()> {
    let prefix = &location.prefix;
    ensure!(is_prefix_of_run(prefix), "the prefix {prefix:?} is not a run's: give one that ends in netsy-test-UUID");

    let mut config = BucketConfig::new(location.provider);
    config.bucket = location.bucket.clone();
    config.key_prefix = prefix.clone();
    let bucket = netsy_objects::open(&config).await?.data;

    for _ in 0..LISTINGS_MAX {
        tokio::time::sleep(LATE_WRITE_WAIT).await;
        let objects = bucket.list("", None, LISTING_OBJECTS_MAX).await?;
        if objects.is_empty() {
            return Ok(());
        }

        let keys: Vec<String> = objects.into_iter().map(|object| object.key).collect();
        bucket.delete_many(&keys).await?;
    }

    bail!("{} still has objects after {LISTINGS_MAX} rounds of deletion: stop whatever writes there", bucket.describe())
}

fn is_prefix_of_run(prefix: &str) -> bool {
    let last_segment = prefix.rsplit('/').next().unwrap_or_default();
    let Some(uuid) = last_segment.strip_prefix("netsy-test-") else {
        return false;
    };

    let is_uuid_character = |character: char| character.is_ascii_hexdigit() || character == '-';
    uuid.len() == UUID_CHARACTERS && uuid.chars().all(is_uuid_character)
}
