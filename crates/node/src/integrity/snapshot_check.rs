//! Verifies the rows of a snapshot before its manifest is written.

use super::bucket_digest;
use crate::apply::store::Generation;
use crate::error::TaskError;
use crate::host::blocking;
use crate::integrity::Integrity;
use futures::future::RemoteHandle;
use futures::{FutureExt, Stream, TryStreamExt};
use netsy_api::ids::Position;
use netsy_api::log::Row;
use netsy_localdb::{DigestPoint, StateDigest};
use netsy_mutants::{Mutant, is_mutant};
use std::sync::Arc;

pub(crate) struct SnapshotCheck {
    integrity: Arc<Integrity>,
    state: Generation,
    digest: StateDigest,
    /// The sum of the rows' checksums, from the total that the writer keeps in memory.
    expected_row_sum: u64,
    /// Requested at the start, before the other node compacts past the point.
    remote: RemoteHandle<Option<u64>>,
}

impl SnapshotCheck {
    /// For the rows of `state` before `end`. The caller keeps them from being deleted during this call.
    pub(crate) async fn begin(
        integrity: &Arc<Integrity>,
        state: Generation,
        point: DigestPoint,
        end: Position,
    ) -> Result<Self, TaskError> {
        let requester = integrity.clone();
        let (request, remote) = async move { requester.any_remote_digest(point).await }.remote_handle();
        integrity.host.spawn("digest request", request);
        let readers = integrity.local.readers.clone();
        let expected_row_sum = blocking(move || readers.row_digest_before(end)).await??;
        Ok(Self { integrity: integrity.clone(), state, digest: StateDigest::new(point), expected_row_sum, remote })
    }

    /// Yields `rows`, followed by an error if they must not be published.
    pub(crate) fn guard(
        self,
        rows: impl Stream<Item = Result<Vec<Row>, TaskError>> + Send,
    ) -> impl Stream<Item = Result<Vec<Row>, TaskError>> + Send {
        futures::stream::try_unfold((self, Box::pin(rows)), |(mut check, mut rows)| async move {
            match rows.try_next().await? {
                Some(batch) => {
                    let batch = bucket_digest::add(&mut check.digest, batch).await?;
                    Ok(Some((batch, (check, rows))))
                }
                None => check.finish().await.map(|()| None),
            }
        })
    }

    async fn finish(self) -> Result<(), TaskError> {
        let Self { integrity, state, digest, expected_row_sum, remote } = self;
        if integrity.state.store.is_replaced(state) {
            return refuse_replaced();
        }
        if digest.row_sum() != expected_row_sum {
            integrity.local.readers.report_damage(&TaskError::RowsDiffer.to_string());
            return Err(TaskError::RowsDiffer);
        }
        integrity.compare_with_witnesses(digest.point(), digest.finish(), remote.await).await?;
        if integrity.results.status.lock().mismatch.is_some() {
            return Err(TaskError::DigestDiffers);
        }
        Ok(())
    }
}

/// The rows of a database that was replaced during their scan cannot be checked, so they are not published.
fn refuse_replaced() -> Result<(), TaskError> {
    if is_mutant(Mutant::SnapshotAcrossInstall) {
        return Ok(());
    }
    Err(TaskError::ReplacedByRestore)
}
