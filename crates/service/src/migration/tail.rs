//! Appends each of etcd's revisions, from one watch on all keys.

use super::connection::{Failure, Member, RESPONSE_TIMEOUT};
use super::copy::{BATCH_BYTES, BATCH_REVISIONS};
use super::error::MigrationError;
use super::follower::{Follower, transition};
use super::same_history::{check_events, check_keys};
use crate::rpc::Rpc;
use crate::status::Code;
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
use std::sync::atomic::Ordering;
use std::time::Duration;
use tonic::Streaming;

const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// A watch that is behind and sends nothing for this long is opened again. etcd then builds its response again, so the
/// limit doubles until one arrives.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);
const STALL_TIMEOUT_MAX: Duration = Duration::from_secs(320);

impl Follower<'_> {
    /// Returns once a new copy is due, or the migration is aborted because etcd has another history.
    pub(super) async fn tail(&self) -> Result<(), MigrationError> {
        let mut stall_timeout = STALL_TIMEOUT;
        loop {
            let Err(error) = self.watch(&mut stall_timeout).await;
            if let MigrationError::Diverged(why) = error {
                return self.abort(why).await;
            }
            if !error.is_retryable() {
                break;
            }
            self.shared.report("watch", Err(error));
            tokio::time::sleep(RETRY_PAUSE).await;
        }
        let record = self.record()?;
        self.commit(vec![transition(&record, record.entering(State::Copying))]).await
    }

    /// Compares the member's history with netsy's, then commits its revisions until the watch fails.
    async fn watch(&self, stall_timeout: &mut Duration) -> Result<!, MigrationError> {
        let member = self.etcd.member().await?;
        let local = self.node.revision();
        let watch_from = tokio::select! {
            biased;
            () = member.retired() => return Err(has_failed(&member)),
            watch_from = check_keys(self.node, &member, local) => watch_from?,
        };

        let mut responses = member.watch_all(watch_from).await?;
        let mut batch = Batch::default();
        loop {
            let was_behind = self.is_behind() || !member.is_trusted();
            let limit = *stall_timeout;
            let mut next = tokio::select! {
                biased;
                () = member.retired() => return Err(has_failed(&member)),
                response = member.next(&mut responses) => Some(response),
                () = tokio::time::sleep(limit) => None,
            };
            // Silence is a stall only if the member has changes to send.
            if next.is_none() {
                if !was_behind {
                    continue;
                }
                member.retire();
                *stall_timeout = STALL_TIMEOUT_MAX.min(limit * 2);
                return Err(MigrationError::Watch(format!("{} has not sent its changes within {limit:?}", member.url)));
            }

            // Batches the responses that have already arrived.
            while let Some(response) = next.take() {
                let response: WatchResponse = response.map_err(watch_error)?.ok_or(MigrationError::WatchEnded)?;
                if response.compact_revision > local.0 {
                    return Err(MigrationError::Compacted);
                }
                if response.compact_revision > 0 {
                    return Err(MigrationError::Watch("etcd compacted the revisions that were compared".to_owned()));
                }
                if response.canceled {
                    member.retire();
                    return Err(MigrationError::Watch(format!("etcd cancelled the watch: {}", response.cancel_reason)));
                }

                // This marks the member as trusted once its events match up to `local`. Forwarded writes wait for that.
                check_events(self.node, &member, &response.events, local).await?;
                batch.add(response);
                next = if batch.is_full() { None } else { member.next(&mut responses).now_or_never() };
            }

            self.commit_revisions(batch.take()).await?;
            let is_keeping_up = || self.node.revision() > local || !self.is_behind();
            if member.is_trusted() && is_keeping_up() {
                *stall_timeout = STALL_TIMEOUT;
                self.shared.report("watch", Ok(()));
            }
        }
    }

    /// One response of etcd can hold 1,000 revisions of any size.
    pub(super) async fn commit_revisions(&self, steps: Vec<Step>) -> Result<(), MigrationError> {
        for proposal in proposals(steps) {
            self.commit(proposal).await?;
        }
        Ok(())
    }

    fn is_behind(&self) -> bool {
        self.node.revision().0 < self.etcd.last_revision.load(Ordering::Relaxed)
    }
}

fn has_failed(member: &Member) -> MigrationError {
    MigrationError::Watch(format!("{} has failed a request", member.url))
}

/// gRPC refuses to send a message above its limit with the first code, and to receive one with the second.
fn watch_error(failure: Failure) -> MigrationError {
    match failure {
        Failure::Status(status) if matches!(status.code, Code::ResourceExhausted | Code::OutOfRange) => {
            MigrationError::TooLarge
        }
        other => other.into(),
    }
}

/// Ends each proposal at the revision with which it reaches [`BATCH_BYTES`].
fn proposals(steps: Vec<Step>) -> Vec<Vec<Step>> {
    let mut proposals = vec![];
    let mut current = vec![];
    let mut bytes = 0;
    for step in steps {
        if bytes >= BATCH_BYTES {
            proposals.push(std::mem::take(&mut current));
            bytes = 0;
        }
        if let Step::Revision(_, changes) = &step {
            bytes += changes.iter().map(Mutation::payload_bytes).sum::<usize>();
        }
        current.push(step);
    }
    proposals.push(current);
    proposals
}

impl Member {
    /// Without `fragment`: etcd takes quadratic time to split a response, which is minutes for one large delete.
    pub(super) async fn watch_all(&self, start: Revision) -> Result<Streaming<WatchResponse>, Failure> {
        let all = Bytes::from_static(&[0]);
        let start_revision = start.0;
        let create = WatchCreateRequest { key: all.clone(), range_end: all, start_revision, ..Default::default() };
        let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        self.within(RESPONSE_TIMEOUT, self.stream(Rpc::Watch, request)).await
    }
}

/// Groups events by revision.
#[derive(Default)]
pub(super) struct Batch {
    revisions: Vec<(Revision, Vec<Mutation>)>,
    bytes: usize,
}

impl Batch {
    pub(super) fn add(&mut self, response: WatchResponse) {
        for event in response.events {
            let kind = event.r#type();
            let KeyValue { key, value, create_revision, mod_revision, version, lease } = event.kv.unwrap_or_default();
            self.bytes += key.len() + value.len();
            let create_revision = Revision(create_revision);
            let lease = LeaseId(lease);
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

    pub(super) fn take(&mut self) -> Vec<Step> {
        self.bytes = 0;
        self.revisions.drain(..).map(|(revision, changes)| Step::Revision(revision, changes)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use netsy_api::mvccpb::Event;

    #[test]
    fn a_large_response_is_split_between_revisions() {
        let value = Bytes::from(vec![7; BATCH_BYTES / 2]);
        let event = |mod_revision: i64| Event {
            kv: Some(KeyValue { mod_revision, value: value.clone(), ..Default::default() }),
            ..Default::default()
        };
        let mut batch = Batch::default();
        batch.add(WatchResponse { events: [5, 6, 6, 6, 7, 8, 9].map(event).into(), ..Default::default() });
        let size = |step: &Step| match step {
            Step::Revision(revision, changes) => (revision.0, changes.len()),
            other => panic!("{other:?}"),
        };
        let sizes: Vec<Vec<_>> = proposals(batch.take()).iter().map(|steps| steps.iter().map(size).collect()).collect();
        assert_eq!(sizes, [vec![(5, 1), (6, 3)], vec![(7, 1), (8, 1)], vec![(9, 1)]]);
    }
}
