//! The fake stores, opened through the real providers.

#![allow(unsafe_code, reason = "modifies the environment")]

use std::time::Duration;

use netsy_fakestore::{BUCKET, Dialect, FakeStore, azure};
use netsy_objects::{BucketConfig, Buckets, Encryption, Provider, open};

use crate::timing::{PATIENCE, wait_for};

pub const DIALECTS: [Dialect; 3] = [Dialect::S3, Dialect::Gcs, Dialect::Azure];

pub const RETRY_MAX_AGE: Duration = Duration::from_secs(8);

pub fn config(fake: &FakeStore) -> BucketConfig {
    // Explicit credentials, so that nothing contacts the machine's metadata service.
    credentials();
    let provider = match fake.dialect() {
        Dialect::S3 => Provider::S3,
        Dialect::Gcs => Provider::Gcs,
        Dialect::Azure => Provider::Azure,
    };
    BucketConfig {
        bucket: BUCKET.into(),
        endpoint: Some(fake.endpoint()),
        allow_http: true,
        encryption: Encryption::None,
        timeout: PATIENCE,
        retry_max_age: RETRY_MAX_AGE,
        ..BucketConfig::new(provider)
    }
}

/// Sets the dummy credentials that every test server accepts.
pub fn credentials() {
    static ONCE: std::sync::Once = std::sync::Once::new();
    // SAFETY: nothing else in this binary writes the environment. A test that opens a cloud provider calls this first,
    // and the others read it only through `std`, which locks it.
    ONCE.call_once(|| unsafe {
        std::env::set_var("AWS_ACCESS_KEY_ID", "test");
        std::env::set_var("AWS_SECRET_ACCESS_KEY", "testtest");
        std::env::set_var("AWS_REGION", "us-east-1");
        std::env::set_var("AWS_EC2_METADATA_DISABLED", "true");
        std::env::set_var("AZURE_STORAGE_ACCOUNT_NAME", azure::ACCOUNT);
        std::env::set_var("AZURE_STORAGE_ACCOUNT_KEY", azure::ACCOUNT_KEY);
    });
}

pub async fn start(dialect: Dialect) -> (FakeStore, Buckets) {
    let fake = FakeStore::start(dialect).await.unwrap();
    let buckets = open(&config(&fake)).await.unwrap();
    (fake, buckets)
}

/// Opens a store of every dialect. Requests that run side by side must begin after this, because opening blocks the task.
pub async fn start_all(timeout: Duration, retry_max_age: Duration) -> Vec<(FakeStore, Buckets)> {
    let mut stores = Vec::new();
    for dialect in DIALECTS {
        let fake = FakeStore::start(dialect).await.unwrap();
        let buckets = open(&BucketConfig { timeout, retry_max_age, ..config(&fake) }).await.unwrap();
        stores.push((fake, buckets));
    }
    stores
}

/// Drops the store and waits for its port, which closes in the background.
pub async fn stop(fake: FakeStore) {
    let address = fake.endpoint().trim_start_matches("http://").to_owned();
    drop(fake);
    wait_for("the port to close", async || tokio::net::TcpStream::connect(&address).await.is_err()).await;
}
