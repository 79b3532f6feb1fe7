//! Streaming writes, as multipart uploads.

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use futures::stream::FuturesUnordered;
use futures::{StreamExt, TryStreamExt};
use object_store::path::Path;
use object_store::{
    Attributes, MultipartUpload, ObjectStore, ObjectStoreExt, PutMultipartOptions, PutOptions, PutPayload,
    PutPayloadMut, UploadPart,
};

use super::errors::classify;
use crate::bucket::{BucketError, ErrorKind, Result, RetryPolicy, Upload};
use crate::resolve::Backoff;

/// S3 requires at least 5 MiB per part and allows 10,000 parts, so an object is limited to about 80 GiB.
const PART_BYTES: usize = 8 * 1024 * 1024;
/// Parts in flight. These and the part being filled are all that an upload holds in memory.
const PARTS_MAX: usize = 2;

pub(super) struct CloudUpload {
    store: Arc<dyn ObjectStore>,
    path: Path,
    key: String,
    attributes: Attributes,
    policy: RetryPolicy,
    part: PutPayloadMut,
    /// The multipart upload. Starts only when a second part is needed; a smaller object takes a single PUT.
    multipart: Option<Box<dyn MultipartUpload>>,
    in_flight: FuturesUnordered<UploadPart>,
    /// Bytes accepted so far.
    total: u64,
}

impl CloudUpload {
    pub fn new(
        store: Arc<dyn ObjectStore>,
        path: Path,
        key: &str,
        attributes: Attributes,
        policy: RetryPolicy,
    ) -> Self {
        CloudUpload {
            store,
            path,
            key: key.into(),
            attributes,
            policy,
            part: PutPayloadMut::new(),
            multipart: None,
            in_flight: FuturesUnordered::new(),
            total: 0,
        }
    }

    fn error(&self, e: &object_store::Error) -> BucketError {
        classify("upload", &self.key, e, ErrorKind::Unavailable)
    }

    /// Starts the multipart upload. Retries here, because `object_store` does not after a lost response. A retry may
    /// leave an extra, empty upload open.
    async fn start(&mut self) -> Result<Box<dyn MultipartUpload>> {
        let mut tries = Backoff::new(self.policy);
        loop {
            let options = PutMultipartOptions { attributes: self.attributes.clone(), ..PutMultipartOptions::default() };
            let error = match self.store.put_multipart_opts(&self.path, options).await {
                Ok(multipart) => return Ok(multipart),
                Err(e) => self.error(&e),
            };
            if !error.is_retryable() || !tries.pause().await {
                return Err(error);
            }
        }
    }

    async fn send_part(&mut self) -> Result<()> {
        if self.multipart.is_none() {
            self.multipart = Some(self.start().await?);
        }
        while self.in_flight.len() >= PARTS_MAX {
            self.in_flight.try_next().await.map_err(|e| self.error(&e))?;
        }
        if let Some(multipart) = &mut self.multipart {
            self.in_flight.push(multipart.put_part(std::mem::take(&mut self.part).into()));
        }
        Ok(())
    }
}

#[async_trait]
impl Upload for CloudUpload {
    async fn write(&mut self, mut bytes: Bytes) -> Result<()> {
        self.total += bytes.len() as u64;
        while !bytes.is_empty() {
            // Send a full part only when more data follows, so that a single part needs no multipart upload.
            if self.part.content_length() == PART_BYTES {
                self.send_part().await?;
            }
            let free_bytes = PART_BYTES - self.part.content_length();
            let piece = bytes.split_to(free_bytes.min(bytes.len()));
            self.part.extend_from_slice(&piece);
        }
        Ok(())
    }

    async fn finish(mut self: Box<Self>) -> Result<()> {
        if self.multipart.is_none() {
            let whole: PutPayload = std::mem::take(&mut self.part).into();
            let options = PutOptions { attributes: self.attributes.clone(), ..PutOptions::default() };
            let put = self.store.put_opts(&self.path, whole, options).await;
            return put.map(drop).map_err(|e| classify("upload", &self.key, &e, ErrorKind::Unclear));
        }

        if self.part.content_length() > 0 {
            self.send_part().await?;
        }
        while let Some(part) = self.in_flight.next().await {
            part.map_err(|e| self.error(&e))?;
        }

        let Some(mut multipart) = self.multipart.take() else { return Ok(()) };
        let Err(e) = multipart.complete().await else { return Ok(()) };

        // If the response to a successful completion is lost, the retry finds no such upload. The object's size
        // decides, because nobody writes different bytes to this key.
        if let Ok(found) = self.store.head(&self.path).await
            && found.size == self.total
        {
            return Ok(());
        }

        // Whether or not it completed, the parts are no longer needed.
        if let Err(e) = multipart.abort().await {
            tracing::debug!(key = %self.key, error = %e, "could not remove the parts of a failed upload");
        }
        Err(BucketError { kind: ErrorKind::Unclear, ..self.error(&e) })
    }

    async fn abort(mut self: Box<Self>) -> Result<()> {
        self.in_flight.clear();
        match self.multipart.take() {
            Some(mut multipart) => {
                multipart.abort().await.map_err(|e| classify("upload", &self.key, &e, ErrorKind::Unclear))
            }
            None => Ok(()),
        }
    }
}

impl Drop for CloudUpload {
    fn drop(&mut self) {
        // The store keeps, and bills, the parts of an abandoned upload.
        let (Some(mut multipart), Ok(runtime)) = (self.multipart.take(), tokio::runtime::Handle::try_current()) else {
            return;
        };
        let key = std::mem::take(&mut self.key);
        runtime.spawn(async move {
            if let Err(e) = multipart.abort().await {
                tracing::debug!(key, error = %e, "could not remove the parts of an abandoned upload");
            }
        });
    }
}
