//! Appends each of etcd's revisions, from one watch on all keys.

use super::connection::{Failure, Member, RESPONSE_TIMEOUT};
use super::copy::{BATCH_BYTES, BATCH_REVISIONS};
use super::error::MigrationError;
use super::follower::{Follower, transition};
use crate::rpc::Rpc;
use bytes::Bytes;
use futures::FutureExt;
use netsy_api::etcdserverpb::watch_request::RequestUnion;
use netsy_api::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};
use netsy_api::ids::{LeaseId, Revision};
use netsy_api::log::Mutation;
use netsy_api::mvccpb::KeyValue;
use netsy_api::mvccpb::event::EventType;
use netsy_api::record::migration::State;
use netsy_mvcc::mirror::Step;
use std::convert::Infallible;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tonic::Streaming;

const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// A watch that is behind and sends nothing for this long is opened again.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);

impl Follower<'_> {
    /// Returns once etcd has compacted a revision that is still needed, and a new copy is due.
    pub(super) async fn tail(&self) -> Result<(), MigrationError> {
        loop {
            let Err(error) = self.watch().await;
            if !error.is_retryable() {
                break;
            }
            self.shared.report("watch", Err(error));
            tokio::time::sleep(RETRY_PAUSE).await;
        }
        let record = self.record()?;
        self.commit(vec![transition(&record, record.entering(State::Copying))]).await
    }

    async fn watch(&self) -> Result<Infallible, MigrationError> {
        let member = self.etcd.member().await?;
        // From a revision that netsy has already, because older versions of etcd lose the deletes at exactly their
        // compaction revision.
        let start = self.node.revision();
        let mut responses = member.watch_all(start).await?;
        let mut batch = Batch::default();
        loop {
            let mut next = tokio::select! {
                biased;
                () = member.retired() => return Err(MigrationError::Watch(format!("{} has failed a request", member.url))),
                response = member.next(&mut responses) => Some(response),
                () = self.stalled(&member) => continue,
            };
            while let Some(response) = next.take() {
                let response: WatchResponse = response?.ok_or(MigrationError::WatchEnded)?;
                if response.compact_revision > 0 {
                    return Err(MigrationError::Compacted);
                }
                if response.canceled {
                    member.retire();
                    return Err(MigrationError::Watch(format!("etcd cancelled the watch: {}", response.cancel_reason)));
                }
                batch.add(response);
                next = if batch.is_full() { None } else { member.next(&mut responses).now_or_never() };
            }
            self.commit(batch.take()).await?;
            if self.node.revision() > start || !self.is_behind() {
                self.shared.report("watch", Ok(()));
            }
        }
    }

    fn is_behind(&self) -> bool {
        self.node.revision().0 < self.etcd.last_revision.load(Ordering::Relaxed)
    }

    async fn stalled(&self, member: &Member) {
        let was_behind = self.is_behind();
        tokio::time::sleep(STALL_TIMEOUT).await;
        if was_behind {
            member.retire();
        }
    }
}

impl Member {
    pub(super) async fn watch_all(&self, start: Revision) -> Result<Streaming<WatchResponse>, Failure> {
        let (all, start_revision) = (Bytes::from_static(&[0]), start.0);
        let create = WatchCreateRequest {
            key: all.clone(),
            range_end: all,
            start_revision,
            fragment: true,
            ..Default::default()
        };
        let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        self.within(RESPONSE_TIMEOUT, self.stream(Rpc::Watch, request)).await
    }
}

/// Groups events by revision.
#[derive(Default)]
pub(super) struct Batch {
    revisions: Vec<(Revision, Vec<Mutation>)>,
    /// The last revision may continue in the next fragment.
    is_partial: bool,
    bytes: usize,
}

impl Batch {
    pub(super) fn add(&mut self, response: WatchResponse) {
        if !response.events.is_empty() {
            self.is_partial = response.fragment;
        }
        for event in response.events {
            let kind = event.r#type();
            let KeyValue { key, value, create_revision, mod_revision, version, lease } = event.kv.unwrap_or_default();
            self.bytes += key.len() + value.len();
            let (create_revision, lease) = (Revision(create_revision), LeaseId(lease));
            let change = match kind {
                EventType::Put => Mutation::Put { key, value, create_revision, version, lease },
                EventType::Delete => Mutation::Delete { key },
            };
            match self.revisions.last_mut() {
                Some((revision, changes)) if revision.0 == mod_revision => changes.push(change),
                _ => self.revisions.push((Revision(mod_revision), vec![change])),
            }
        }
    }

    pub(super) fn is_full(&self) -> bool {
        self.bytes >= BATCH_BYTES || self.revisions.len() >= BATCH_REVISIONS
    }

    /// Removes the complete revisions.
    pub(super) fn take(&mut self) -> Vec<Step> {
        self.bytes = 0;
        let complete = self.revisions.len() - usize::from(self.is_partial);
        self.revisions.drain(..complete).map(|(revision, changes)| Step::Revision(revision, changes)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use netsy_api::mvccpb::Event;

    #[test]
    fn a_revision_that_spans_fragments_is_appended_whole() {
        let mut batch = Batch::default();
        let mut complete_after = |revisions: &[i64], fragment| -> Vec<(i64, usize)> {
            let event = |&mod_revision| Event {
                kv: Some(KeyValue { mod_revision, ..Default::default() }),
                ..Default::default()
            };
            batch.add(WatchResponse { events: revisions.iter().map(event).collect(), fragment, ..Default::default() });
            let size = |step| match step {
                Step::Revision(revision, changes) => (revision.0, changes.len()),
                other => panic!("{other:?}"),
            };
            batch.take().into_iter().map(size).collect()
        };
        assert_eq!(complete_after(&[5, 6], true), [(5, 1)]);
        assert_eq!(complete_after(&[], false), []);
        assert_eq!(complete_after(&[6], true), []);
        assert_eq!(complete_after(&[6, 7], false), [(6, 3), (7, 1)]);
    }
}
