//! Buckets that forward every request to another one, after a hook.

use crate::bucket::{Bucket, Result};

/// What a wrapping bucket adds to the one that it wraps. [`forward_requests`] makes it a [`Bucket`].
pub(crate) trait Wrapper {
    fn inner(&self) -> &dyn Bucket;

    /// Runs before each request, which an error keeps from being sent.
    fn before(&self, _op: &'static str, _key: &str) -> impl Future<Output = Result<()>> + Send {
        std::future::ready(Ok(()))
    }
}

/// Implements [`Bucket`] for a [`Wrapper`]. A blanket implementation would become part of the public trait.
macro_rules! forward_requests {
    ($wrapper:ty) => {
        const _: () = {
            use bytes::Bytes;
            use $crate::bucket::*;

            #[async_trait::async_trait]
            impl Bucket for $wrapper {
                async fn get(&self, key: &str) -> Result<Option<Object>> {
                    self.before("get", key).await?;
                    self.inner().get(key).await
                }

                async fn get_range(&self, key: &str, range: std::ops::Range<u64>) -> Result<Option<Bytes>> {
                    self.before("get", key).await?;
                    self.inner().get_range(key, range).await
                }

                async fn create(&self, key: &str, bytes: Bytes) -> Result<CreateOutcome> {
                    self.before("create", key).await?;
                    self.inner().create(key, bytes).await
                }

                async fn swap(&self, key: &str, expected: Option<&Version>, bytes: Bytes) -> Result<SwapOutcome> {
                    self.before("swap", key).await?;
                    self.inner().swap(key, expected, bytes).await
                }

                async fn list(&self, prefix: &str, after: Option<&str>, limit: usize) -> Result<Vec<Listed>> {
                    self.before("list", prefix).await?;
                    self.inner().list(prefix, after, limit).await
                }

                async fn list_tagged(&self, prefix: &str, after: Option<&str>, limit: usize) -> Result<Vec<Tagged>> {
                    self.before("list", prefix).await?;
                    self.inner().list_tagged(prefix, after, limit).await
                }

                async fn delete(&self, key: &str) -> Result<()> {
                    self.before("delete", key).await?;
                    self.inner().delete(key).await
                }

                async fn delete_many(&self, keys: &[String]) -> Result<()> {
                    self.before("delete", keys.first().map_or("", String::as_str)).await?;
                    self.inner().delete_many(keys).await
                }

                async fn download(&self, key: &str) -> Result<Option<Download>> {
                    self.before("download", key).await?;
                    self.inner().download(key).await
                }

                fn repeats(&self, key: &str) {
                    self.inner().repeats(key);
                }

                fn retry_policy(&self) -> RetryPolicy {
                    self.inner().retry_policy()
                }

                fn transfer_time(&self, bytes: u64) -> std::time::Duration {
                    self.inner().transfer_time(bytes)
                }

                fn needs_probe(&self) -> bool {
                    self.inner().needs_probe()
                }

                fn known_defect(&self) -> Option<String> {
                    self.inner().known_defect()
                }

                fn use_unquoted_etags(&self) -> bool {
                    self.inner().use_unquoted_etags()
                }

                fn describe(&self) -> String {
                    self.inner().describe()
                }

                fn endpoint(&self) -> String {
                    self.inner().endpoint()
                }
            }
        };
    };
}

pub(crate) use forward_requests;
