//! Whether etcd's database has the effect of the entries in its WAL.
//!
//! The database records the index of the last entry that it has. etcd 3.4 updates that only when keys, users or roles
//! change, so even after a graceful stop its WAL can be ahead by entries that the database reflects.

use bytes::{Buf, Bytes};
use prost::Message;
use prost::encoding::{DecodeContext, WireType, decode_key, skip_field};
use std::collections::BTreeSet;

/// The fields of an `InternalRaftRequest` that every request has: its ID and its header.
const COMMON_FIELDS: [u32; 2] = [1, 100];
/// A request of the v2 API, which is not imported. etcd before 3.6 also publishes its name and version with those.
const V2_FIELD: u32 = 2;
/// Reads, logins, compaction, alarms, lease checkpoints, and the cluster's version and attributes.
const HARMLESS_FIELDS: [u32; 14] = [3, 7, 10, 11, 1012, 1013, 1102, 1106, 1107, 1202, 1300, 1301, 1302, 9900];
const LEASE_GRANT_FIELD: u32 = 8;
const LEASE_REVOKE_FIELD: u32 = 9;
const ADD_VOTER: i32 = 0;
const REMOVE_NODE: i32 = 1;

/// Something that the database either has or lacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Item {
    Lease(i64),
    Member(u64),
}

/// What an entry does to the data that is imported.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Effect {
    None,
    Creates(Item),
    Deletes(Item),
    /// It may change keys, users or roles.
    Unknown,
}

#[derive(Message)]
pub(super) struct ConfChange {
    #[prost(int32, tag = "2")]
    kind: i32,
    #[prost(uint64, tag = "3")]
    pub(super) member_id: u64,
    /// The member, as JSON.
    #[prost(bytes = "bytes", tag = "4")]
    pub(super) context: Bytes,
}

impl ConfChange {
    /// Whether it adds a voter or promotes a learner.
    pub(super) fn gives_vote(&self) -> bool {
        self.kind == ADD_VOTER
    }

    pub(super) fn effect(&self) -> Effect {
        let member = Item::Member(self.member_id);
        if self.kind == REMOVE_NODE { Effect::Deletes(member) } else { Effect::Creates(member) }
    }
}

#[derive(Message)]
struct LeaseRequest {
    #[prost(message, optional, tag = "8")]
    grant: Option<netsy_api::etcdserverpb::LeaseGrantRequest>,
    #[prost(message, optional, tag = "9")]
    revoke: Option<netsy_api::etcdserverpb::LeaseRevokeRequest>,
}

impl Effect {
    /// `data` is that of a normal entry. A new leader's first entry has none.
    pub(super) fn of_request(data: Bytes) -> Self {
        let lease = || LeaseRequest::decode(data.clone()).ok();
        match request_field(data.clone()) {
            Ok(None | Some(V2_FIELD)) => Some(Self::None),
            Ok(Some(field)) if HARMLESS_FIELDS.contains(&field) => Some(Self::None),
            Ok(Some(LEASE_GRANT_FIELD)) => lease().and_then(|r| Some(Self::Creates(Item::Lease(r.grant?.id)))),
            Ok(Some(LEASE_REVOKE_FIELD)) => lease().and_then(|r| Some(Self::Deletes(Item::Lease(r.revoke?.id)))),
            Ok(Some(_)) | Err(_) => None,
        }
        .unwrap_or(Self::Unknown)
    }
}

/// The field that says what kind of request it is.
fn request_field(mut data: Bytes) -> Result<Option<u32>, prost::DecodeError> {
    while data.has_remaining() {
        let (field, wire_type): (u32, WireType) = decode_key(&mut data)?;
        if !COMMON_FIELDS.contains(&field) {
            return Ok(Some(field));
        }
        skip_field(wire_type, field, &mut data, DecodeContext::default())?;
    }
    Ok(None)
}

/// Whether the request at an index would leave the database as it is, given which leases exist. It is only called if the
/// database has the effect of every earlier entry.
pub(super) type ChangesNothing<'a> = dyn Fn(u64, &dyn Fn(i64) -> bool) -> bool + 'a;

/// How much of the WAL a database reflects.
pub(super) struct Coverage {
    /// The index up to which it has every entry's effect.
    pub(super) applied: u64,
    /// The index of the last entry that it may lack, or 0.
    pub(super) last_pending: u64,
}

/// Compares a database with `tail`, the WAL after the index that the database has `recorded`. The database has the items
/// `present`.
pub(super) fn compare(
    recorded: u64,
    present: &BTreeSet<Item>,
    tail: &[(u64, Effect)],
    commit: u64,
    changes_nothing: &ChangesNothing<'_>,
) -> Coverage {
    let committed = &tail[..tail.partition_point(|(index, _)| *index <= commit)];
    let deletion = |(_, effect): &(u64, Effect)| if let Effect::Deletes(item) = effect { Some(*item) } else { None };
    let deleted: BTreeSet<_> = committed.iter().filter_map(deletion).collect();

    let mut applied = recorded;
    let mut existing_at_index = present.clone();
    for &(index, effect) in committed {
        if index != applied + 1 {
            break;
        }
        // `Unknown` may change keys, users or roles. It is reflected only if its request would change nothing.
        let is_reflected = match effect {
            Effect::None => true,
            Effect::Creates(item) => {
                existing_at_index.insert(item);
                present.contains(&item) || deleted.contains(&item)
            }
            Effect::Deletes(item) => {
                existing_at_index.remove(&item);
                !present.contains(&item)
            }
            Effect::Unknown => changes_nothing(index, &|lease| existing_at_index.contains(&Item::Lease(lease))),
        };
        if !is_reflected {
            break;
        }
        applied = index;
    }

    // The entries before the tail were purged, so they are in a snapshot that the database is behind.
    let last_purged = tail.first().map(|(index, _)| index - 1);
    let pending = tail.iter().filter(|(_, effect)| *effect != Effect::None).map(|(index, _)| *index);
    Coverage { applied, last_pending: pending.chain(last_purged).filter(|index| *index > applied).max().unwrap_or(0) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use Effect::{Creates, Deletes, Unknown};

    const LEASE: Item = Item::Lease(7);

    fn indexes(coverage: Coverage) -> (u64, u64) {
        (coverage.applied, coverage.last_pending)
    }

    fn after_ten(present: &[Item], effects: &[Effect], commit: u64) -> (u64, u64) {
        let tail: Vec<_> = (11..).zip(effects.iter().copied()).collect();
        indexes(compare(10, &present.iter().copied().collect(), &tail, commit, &|_, _| false))
    }

    #[test]
    fn a_request_is_evaluated_with_the_leases_of_its_time() {
        let puts_with_lease = |effects: &[Effect]| {
            let tail: Vec<_> = (11..).zip(effects.iter().copied()).collect();
            indexes(compare(10, &BTreeSet::new(), &tail, 13, &|_, has_lease| !has_lease(7)))
        };
        assert_eq!(puts_with_lease(&[Creates(LEASE), Deletes(LEASE), Unknown]), (13, 0));
        assert_eq!(puts_with_lease(&[Creates(LEASE), Unknown, Deletes(LEASE)]), (11, 13));
    }

    #[test]
    fn entries_that_the_database_reflects_count_as_applied() {
        assert_eq!(after_ten(&[LEASE], &[Effect::None, Creates(LEASE)], 12), (12, 0));
        assert_eq!(after_ten(&[], &[Creates(LEASE), Deletes(LEASE)], 12), (12, 0));
        assert_eq!(after_ten(&[], &[Effect::None, Effect::None], 11), (11, 0));
    }

    #[test]
    fn entries_that_the_database_may_lack_are_pending() {
        assert_eq!(after_ten(&[], &[Creates(LEASE)], 11), (10, 11));
        assert_eq!(after_ten(&[LEASE], &[Deletes(LEASE)], 11), (10, 11));
        assert_eq!(after_ten(&[], &[Effect::None, Unknown, Effect::None], 13), (11, 12));
        // The WAL's commit index is not synced, so an entry beyond it may have been acknowledged.
        assert_eq!(after_ten(&[], &[Unknown], 10), (10, 11));
        assert_eq!(indexes(compare(10, &BTreeSet::new(), &[(50, Effect::None)], 50, &|_, _| true)), (10, 49));
    }
}
