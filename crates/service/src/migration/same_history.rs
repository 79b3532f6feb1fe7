//! Checks that the member behind a new connection has the history that netsy has copied.
//!
//! A restored etcd keeps its cluster ID, and may have passed netsy's revision with other writes. Every revision since the
//! restore is then its own, so the newest ones show it. Comparing all values would stop clients at each failover of etcd.

use super::connection::{Failure, Member};
use super::error::MigrationError;
use crate::errors::StatusCause;
use crate::rpc::Rpc;
use bytes::Bytes;
use netsy_api::etcdserverpb::{RangeRequest, RangeResponse};
use netsy_api::ids::Revision;
use netsy_api::mvccpb::event::EventType;
use netsy_api::mvccpb::{Event, KeyValue};
use netsy_mvcc::{KvRef, ValueRef};
use netsy_node::Node;
use std::collections::BTreeSet;
use std::time::Duration;

const REVISIONS_MAX: i64 = 100;
const CHANGES_PER_REVISION_MAX: usize = 128;
/// The keys that are compared one by one. The others are only counted.
const KEYS_MAX: i64 = 1_000;
const COUNT_TIMEOUT: Duration = Duration::from_secs(30);

/// Compares the keys at netsy's revision, `local`. Returns the revision from which [`check_events`] needs a watch.
///
/// That is never after `local`, because older versions of etcd lose the deletes at exactly their compaction revision.
pub(super) async fn check_keys(node: &Node, member: &Member, local: Revision) -> Result<Revision, MigrationError> {
    if member.is_trusted() {
        return Ok(local);
    }

    let all = Bytes::from_static(&[0]);
    let request = RangeRequest {
        key: all.clone(),
        range_end: all,
        revision: local.0,
        limit: KEYS_MAX,
        keys_only: true,
        ..RangeRequest::default()
    };
    let read = member.within(COUNT_TIMEOUT, member.forward::<RangeResponse>(Rpc::Range, request.clone()));
    let theirs = match read.await {
        Err(Failure::Status(status)) if StatusCause::of(&status) == StatusCause::Compacted => {
            return Err(MigrationError::Compacted);
        }
        outcome => outcome?,
    };

    let ours = node.range_applied(&request).await?;
    if theirs.count != ours.count || !are_same_keys(&theirs.kvs, &ours.kvs) {
        return Err(diverged(local.0));
    }

    let compacted = member.compact_revision(node.compact_revision(), local).await?;
    let first_to_compare = (compacted.0.max(1) + 1).max(local.0 + 1 - REVISIONS_MAX);
    if first_to_compare > local.0 {
        member.trust();
    }
    Ok(Revision(first_to_compare.min(local.0)))
}

/// Compares the `events` up to revision `local`, and trusts `member` once they reach it.
pub(super) async fn check_events(
    node: &Node,
    member: &Member,
    events: &[Event],
    local: Revision,
) -> Result<(), MigrationError> {
    for (kind, theirs) in samples(events, local) {
        let request = RangeRequest { key: theirs.key.clone(), revision: theirs.mod_revision, ..Default::default() };
        if !agrees(kind, &theirs, node.range_applied(&request).await?.kvs.first()) {
            return Err(diverged(theirs.mod_revision));
        }
    }
    if events.last().is_some_and(|event| revision_of(event) >= local.0) {
        member.trust();
    }
    Ok(())
}

fn are_same_keys(theirs: &[KeyValue], ours: &[KvRef]) -> bool {
    theirs.iter().map(|kv| (&kv.key, kv.mod_revision)).eq(ours.iter().map(|kv| (&kv.key, kv.mod_revision.0)))
}

fn revision_of(event: &Event) -> i64 {
    event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}

/// One transaction can change a key twice, and a read shows only the last change.
fn samples(events: &[Event], local: Revision) -> Vec<(EventType, KeyValue)> {
    let known = &events[..events.partition_point(|event| revision_of(event) <= local.0)];
    let mut samples = vec![];
    for changes in known.chunk_by(|a, b| revision_of(a) == revision_of(b)) {
        let mut seen = BTreeSet::new();
        for event in changes.iter().rev().take(CHANGES_PER_REVISION_MAX) {
            let kv = event.kv.clone().unwrap_or_default();
            if seen.insert(kv.key.clone()) {
                samples.push((event.r#type(), kv));
            }
        }
    }
    samples
}

/// `ours` is the key as netsy has it at the revision of etcd's change.
fn agrees(kind: EventType, theirs: &KeyValue, ours: Option<&KvRef>) -> bool {
    let Some(ours) = ours else { return kind == EventType::Delete };
    let has_value = match &ours.value {
        ValueRef::Here(value) => *value == theirs.value,
        ValueRef::Stored(_) | ValueRef::Omitted => theirs.value.is_empty(),
    };
    kind == EventType::Put
        && has_value
        && (ours.create_revision.0, ours.mod_revision.0, ours.version, ours.lease.0)
            == (theirs.create_revision, theirs.mod_revision, theirs.version, theirs.lease)
}

fn diverged(revision: i64) -> MigrationError {
    MigrationError::Diverged(format!(
        "etcd and netsy have different keys at revision {revision}, so one of them was restored or recovered: start \
         again on an empty bucket"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use netsy_api::ids::LeaseId;

    fn theirs(key: &'static str, mod_revision: i64) -> KeyValue {
        KeyValue { key: key.into(), value: "v".into(), create_revision: 2, mod_revision, version: 3, lease: 4 }
    }

    fn ours(key: &'static str, mod_revision: i64) -> KvRef {
        KvRef {
            key: key.into(),
            create_revision: Revision(2),
            mod_revision: Revision(mod_revision),
            version: 3,
            lease: LeaseId(4),
            value: ValueRef::Here("v".into()),
        }
    }

    #[test]
    fn a_change_that_differs_in_any_field_is_another_history() {
        let same = theirs("a", 5);
        let own = ours("a", 5);
        assert!(agrees(EventType::Put, &same, Some(&own)) && agrees(EventType::Delete, &same, None));
        assert!(!agrees(EventType::Put, &same, None) && !agrees(EventType::Delete, &same, Some(&own)));
        let others = [
            KeyValue { value: "w".into(), ..same.clone() },
            KeyValue { create_revision: 1, ..same.clone() },
            KeyValue { mod_revision: 6, ..same.clone() },
            KeyValue { version: 1, ..same.clone() },
            KeyValue { lease: 0, ..same },
        ];
        for other in others {
            assert!(!agrees(EventType::Put, &other, Some(&own)), "{other:?}");
        }
    }

    #[test]
    fn keys_are_compared_by_name_and_mod_revision() {
        let etcd = [theirs("a", 5), theirs("b", 6)];
        assert!(are_same_keys(&etcd, &[ours("a", 5), ours("b", 6)]));
        assert!(!are_same_keys(&etcd, &[ours("a", 5), ours("c", 6)]));
        assert!(!are_same_keys(&etcd, &[ours("a", 4), ours("b", 6)]));
        assert!(!are_same_keys(&etcd, &[ours("a", 5)]));
    }

    #[test]
    fn only_the_last_change_of_a_key_in_a_known_revision_is_compared() {
        let put = EventType::Put;
        let delete = EventType::Delete;
        let events = [(put, "a", 4), (put, "a", 5), (delete, "a", 5), (put, "b", 6)]
            .map(|(kind, key, revision)| Event { r#type: kind.into(), kv: Some(theirs(key, revision)), prev_kv: None });
        assert_eq!(samples(&events, Revision(5)), [(put, theirs("a", 4)), (delete, theirs("a", 5))]);
    }
}
