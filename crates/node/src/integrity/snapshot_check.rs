//! Verifies the rows of a snapshot before its manifest is written.

use super::{bucket_digest, compare, digest};
use crate::node::Inner;
use crate::shared::StateNumber;
use crate::start::blocking;
use futures::future::RemoteHandle;
use futures::{FutureExt, Stream, TryStreamExt};
use netsy_api::ids::Position;
use netsy_api::log::Row;
use netsy_localdb::{DigestPoint, StateDigest};
use std::sync::Arc;

pub(crate) struct SnapshotCheck {
    node: Arc<Inner>,
    state: StateNumber,
    digest: StateDigest,
    /// The sum of the rows' checksums, from the total that the writer keeps in memory.
    expected_row_sum: u64,
    /// Requested at the start, before the other node compacts past the point.
    remote: RemoteHandle<Option<u64>>,
}

impl SnapshotCheck {
    /// For the rows of `state` before `end`. The caller keeps them from being deleted until all are read.
    pub(crate) async fn begin(
        node: &Arc<Inner>,
        state: StateNumber,
        point: DigestPoint,
        end: Position,
    ) -> Result<Self, String> {
        let requester = node.clone();
        let (request, remote) = async move { digest::any_remote(&requester, point).await }.remote_handle();
        node.spawn("digest request", request);
        let readers = node.readers.clone();
        let sum = blocking(move || readers.row_digest_before(end)).await.map_err(|error| error.to_string())?;
        let expected_row_sum = sum.map_err(|error| error.to_string())?;
        Ok(Self { node: node.clone(), state, digest: StateDigest::new(point), expected_row_sum, remote })
    }

    /// Yields `rows`, followed by an error if they must not be published.
    pub(crate) fn guard(
        self,
        rows: impl Stream<Item = Result<Vec<Row>, String>> + Send,
    ) -> impl Stream<Item = Result<Vec<Row>, String>> + Send {
        futures::stream::try_unfold((self, Box::pin(rows)), |(mut check, mut rows)| async move {
            match rows.try_next().await? {
                Some(batch) => Ok(Some((bucket_digest::add(&mut check.digest, batch).await?, (check, rows)))),
                None => check.finish().await.map(|()| None),
            }
        })
    }

    async fn finish(self) -> Result<(), String> {
        let Self { node, state, digest, expected_row_sum, remote } = self;
        if node.is_lost(state) {
            return Err("a restore has replaced the local database".to_owned());
        }
        if digest.row_sum() != expected_row_sum {
            let detail = "the rows read for a snapshot differ from those that were written";
            node.readers.report_damage(detail);
            return Err(detail.to_owned());
        }
        compare::judge(&node, digest.point(), digest.finish(), remote.await).await?;
        if node.integrity.status.lock().mismatch.is_some() {
            return Err("this node's state digest differs from another source's".to_owned());
        }
        Ok(())
    }
}
