//! A range that is returned in pages of one revision.

use super::budget::Pool;
use crate::apply::store::ReadEpoch;
use crate::error::NodeError;
use crate::read::budget::Reservation;
use crate::read::{KEYS_PER_STEP, Reader};
use netsy_api::etcdserverpb::RangeRequest;
use netsy_api::ids::Revision;
use netsy_mvcc::{KvRef, RangeReader, RangeResult};
use std::sync::Arc;
/// A range that is read in pages, all at one revision. Compaction keeps its rows until the last page is taken, unless a
/// snapshot replaces the whole state.
pub struct RangePages {
    source: Arc<Reader>,
    reading: Option<(RangeReader, ReadEpoch)>,
    done: bool,
    /// The arguments for restarting the range, kept until the first page is taken.
    first: Option<(RangeRequest, usize)>,
}

impl RangePages {
    pub(crate) fn begin(source: &Arc<Reader>, request: &RangeRequest, first_keys: usize) -> Result<Self, NodeError> {
        let store = source.state.store.read();
        let mut reader = RangeReader::new(request, &store)?;
        let epoch = store.epoch();
        let done = reader.step(&store, first_keys.max(1))?;
        let first = Some((request.clone(), first_keys));
        Ok(Self { source: source.clone(), reading: Some((reader, epoch)), done, first })
    }

    /// Whether a compaction has passed the revision of this unfinished range. Its rows are kept until it finishes.
    pub fn is_compacted(&self) -> bool {
        let at = self.reading.as_ref().and_then(|(reader, _)| reader.revision());
        at.is_some_and(|at| at < self.source.state.store.read().compact_revision())
    }

    /// Returns the next page of up to about `keys` keys, or `None` at the end. The last page carries `count` and
    /// `more`.
    pub async fn next(&mut self, keys: usize) -> Result<Option<RangeResult>, NodeError> {
        self.next_reserved(keys, &mut Reservation::default()).await
    }

    /// Whether the last page has been returned.
    pub fn is_finished(&self) -> bool {
        self.reading.is_none()
    }

    /// Like [`Self::next`], and resizes `reservation` to cover the page.
    pub async fn next_reserved(
        &mut self,
        keys: usize,
        reservation: &mut Reservation,
    ) -> Result<Option<RangeResult>, NodeError> {
        loop {
            let page = self.try_next(keys, reservation).await;
            match (page, self.first.take()) {
                // The client named no revision and has received nothing yet, so restart at the newest revision.
                (Err(NodeError::Mvcc(netsy_mvcc::Error::Compacted)), Some((request, first)))
                    if request.revision <= 0 =>
                {
                    *self = Self::begin(&self.source, &request, first)?;
                }
                (page, _) => return page,
            }
        }
    }

    /// Returns the keys that the previous step of the scan collected, after taking the next step.
    /// The page has its values loaded, and `None` means that the scan is finished.
    async fn try_next(&mut self, keys: usize, reservation: &mut Reservation) -> Result<Option<RangeResult>, NodeError> {
        loop {
            let Some((mut reader, epoch)) = self.reading.take() else {
                return Ok(None);
            };
            let revision = reader.revision();
            if self.done {
                let mut page = reader.finish();
                self.fill(&mut page, epoch, revision, reservation).await?;
                return Ok(Some(page));
            }

            let mut page = RangeResult { kvs: reader.take_page(), ..RangeResult::default() };
            let next_epoch = {
                let store = self.source.state.store.read();
                if store.generation() != epoch.state() {
                    reader.resume_in(&store)?;
                }
                self.done = reader.step(&store, keys.clamp(1, KEYS_PER_STEP))?;
                store.epoch()
            };
            self.reading = Some((reader, next_epoch));

            if page.kvs.is_empty() {
                // Past the limit, the scan only counts keys.
                tokio::task::yield_now().await;
                continue;
            }
            self.fill(&mut page, epoch, revision, reservation).await?;
            return Ok(Some(page));
        }
    }

    /// Loads the values of a page that was read at revision `at`.
    async fn fill(
        &self,
        page: &mut RangeResult,
        mut epoch: ReadEpoch,
        at: Option<Revision>,
        reservation: &mut Reservation,
    ) -> Result<(), NodeError> {
        let source = &self.source;
        let key_bytes: usize = page.kvs.iter().map(KvRef::own_bytes).sum();
        if !source.budget.try_resize(Pool::Shared, reservation, key_bytes) {
            source.budget.resize(reservation, key_bytes).await?;
        }
        while let Err(failure) = source.fill(page.kvs.iter_mut().collect(), &epoch, reservation).await {
            source.may_read_again(failure).await?;
            // An uncompacted revision has the same rows in every state.
            let store = source.state.store.read();
            if at.is_some_and(|at| at < store.compact_revision()) {
                return Err(netsy_mvcc::Error::Compacted.into());
            }
            epoch = store.epoch();
        }
        Ok(())
    }
}
