//! Evaluates a write request against the head state, on the Primary.

use crate::allowance::Allowance;
use crate::compare::ScanBudget;
use crate::effects::Effects;
use crate::error::Error;
use crate::key_copier::KeyCopier;
use crate::key_range::KeyRange;
use crate::request::{Evaluated, Outcome, WriteRequest};
use crate::store::Store;
use crate::types::{KvRef, ValueSource};
use crate::{LEASE_TTL_SECONDS_MAX, LEASE_TTL_SECONDS_MIN, check, txn};
use bytes::Bytes;
use netsy_api::etcdserverpb::{DeleteRangeRequest, PutRequest};
use netsy_api::ids::{LeaseId, Revision, Term, UnixMillis};
use netsy_api::log::AlarmKind;
use netsy_api::writer::Writer;
use std::ops::ControlFlow;

impl Store {
    /// Evaluates `request` and, if it changes anything, appends an entry that is not yet visible.
    ///
    /// The entry records `term` and `now`. An error leaves the state unchanged.
    pub fn evaluate(
        &mut self,
        term: Term,
        now: UnixMillis,
        request: &WriteRequest,
        values: &dyn ValueSource,
    ) -> Result<Evaluated, Error> {
        self.evaluate_by(&Writer::Unknown, term, now, request, values)
    }

    /// Like [`evaluate`](Self::evaluate). If the request changes keys and the last one that did had another writer, the
    /// entry starts with a record of `writer`. An unknown writer needs none until one was known.
    pub fn evaluate_by(
        &mut self,
        writer: &Writer,
        term: Term,
        now: UnixMillis,
        request: &WriteRequest,
        values: &dyn ValueSource,
    ) -> Result<Evaluated, Error> {
        check_request(request, self.config.txn_ops_max)?;
        self.check_alarms(request)?;

        let bytes_max = self.config.entry_bytes_max;
        let mut allowance = Allowance::new(&self.config);
        let expected_mutations = if matches!(request, WriteRequest::Txn(_)) { 0 } else { 1 };
        let mut effects = Effects::new(self, expected_mutations, bytes_max).by(writer);
        let mut outcome = run(&mut effects, request, values, &mut allowance);

        // Range results beyond the memory allowance were only measured, so a second run must collect them.
        if outcome.is_ok() && allowance.is_exceeded {
            drop(outcome);
            effects.abort();
            effects = Effects::new(self, 0, bytes_max).by(writer);
            allowance = Allowance::UNLIMITED;
            outcome = run(&mut effects, request, values, &mut allowance);
        }

        match outcome.and_then(|outcome| effects.check_quotas().map(|()| outcome)) {
            Ok(outcome) => {
                // This is not the protocol's commit. The entry, if any, becomes the head but is not yet visible.
                let done = effects.commit(term, now, None);
                // A new lease's deadline is not in the entry, because only the Primary tracks it.
                if let (Outcome::LeaseGrant { id, ttl_seconds }, WriteRequest::LeaseGrant { now_ms, .. }) =
                    (&outcome, request)
                {
                    self.lessor.extend(*id, *ttl_seconds, *now_ms);
                    self.lessor.open_timer(*id, self.head.index);
                }
                Ok(done.with_outcome(outcome))
            }
            Err(error) => {
                effects.abort();
                Err(error)
            }
        }
    }

    /// Enforces alarms. As in etcd, NOSPACE rejects puts and lease grants, and CORRUPT rejects all client writes. Under
    /// CORRUPT, lease expiry is deferred without an error.
    fn check_alarms(&self, request: &WriteRequest) -> Result<(), Error> {
        let (adds, changes) = match request {
            WriteRequest::Put(_) | WriteRequest::LeaseGrant { .. } => (true, true),
            WriteRequest::Txn(txn) => (txn::has_put(txn), txn::has_write(txn)),
            WriteRequest::DeleteRange(_) | WriteRequest::LeaseRevoke { .. } | WriteRequest::Compact { .. } => {
                (false, true)
            }
            WriteRequest::LeaseExpire { .. } | WriteRequest::LeaseCheckpoint { .. } | WriteRequest::Alarm { .. } => {
                (false, false)
            }
        };
        self.check_alarms_for(adds, changes)
    }

    pub(crate) fn check_alarms_for(&self, adds: bool, changes: bool) -> Result<(), Error> {
        if changes && self.alarms.is_active(AlarmKind::Corrupt) {
            Err(Error::Corrupt)
        } else if adds && !self.ledger.is_waived && self.alarms.is_active(AlarmKind::NoSpace) {
            Err(Error::NoSpace)
        } else {
            Ok(())
        }
    }
}

fn check_request(request: &WriteRequest, txn_ops_max: usize) -> Result<(), Error> {
    match request {
        WriteRequest::Put(put) => check::check_put(put),
        WriteRequest::DeleteRange(delete) => check::check_delete(delete),
        WriteRequest::Txn(txn) => check::check_txn(txn, txn_ops_max),
        _ => Ok(()),
    }
}

/// Adds the mutations of `request` to `effects`. After an error, the caller must abort `effects` to undo them.
fn run(
    effects: &mut Effects<'_>,
    request: &WriteRequest,
    values: &dyn ValueSource,
    allowance: &mut Allowance,
) -> Result<Outcome, Error> {
    Ok(match request {
        WriteRequest::Put(request) => {
            if request.lease != 0 && !effects.store.lessor.contains(LeaseId(request.lease)) {
                return Err(Error::LeaseNotFound);
            }
            put(effects, request, values)?;
            Outcome::Put { prev: if request.prev_kv { effects.last_prev().cloned() } else { None } }
        }
        WriteRequest::DeleteRange(request) => {
            let (deleted, prevs) = delete_range(effects, request, &mut ScanBudget(usize::MAX))?;
            Outcome::DeleteRange { deleted, prevs }
        }
        WriteRequest::Txn(request) => Outcome::Txn(txn::run(effects, request, values, allowance)?),
        // If `id` is 0, the lease gets the first unused positive ID among the random `candidates`.
        WriteRequest::LeaseGrant { id, ttl_seconds, candidates, .. } => grant(effects, *id, *ttl_seconds, candidates)?,
        WriteRequest::LeaseRevoke { id } => {
            if !effects.store.lessor.contains(*id) {
                return Err(Error::LeaseNotFound);
            }
            revoke(effects, *id)?;
            Outcome::LeaseRevoke
        }
        WriteRequest::LeaseExpire { id, now_ms } => {
            // Closing a timer makes later renewals go through the store, so none races with an expiry or a checkpoint.
            let expired = effects.store.lessor.close_if_expired(*id, *now_ms);
            // If the lease's keys do not fit in one entry, `expire` deletes those that fit and returns false.
            let revoked = expired && !effects.store.alarms.is_active(AlarmKind::Corrupt) && expire(effects, *id)?;
            Outcome::LeaseExpire { revoked }
        }
        WriteRequest::LeaseCheckpoint { ids, now_ms } => {
            for id in ids {
                effects.store.lessor.close_timer(*id);
                if let Some(remaining_seconds) = effects.store.lessor.get(*id).and_then(|l| l.remaining_at(*now_ms)) {
                    effects.checkpoint(*id, remaining_seconds);
                }
            }
            Outcome::LeaseCheckpoint
        }
        WriteRequest::Compact { revision } => compact(effects, *revision)?,
        WriteRequest::Alarm { member_id, alarm, active } => {
            let was_active = effects.store.alarms.contains(*member_id, *alarm);
            if was_active != *active {
                effects.alarm(*member_id, *alarm, *active);
            }
            Outcome::Alarm(if was_active || *active { vec![(*member_id, *alarm)] } else { Vec::new() })
        }
    })
}

/// Executes a put whose lease the caller has validated.
pub(crate) fn put(effects: &mut Effects<'_>, put: &PutRequest, values: &dyn ValueSource) -> Result<(), Error> {
    let store = &*effects.store;
    let mut lease = LeaseId(put.lease);
    let mut kept = None;
    if put.ignore_value || put.ignore_lease {
        let before = store.head_version(&put.key).ok_or(Error::KeyNotFound)?;
        if put.ignore_lease {
            lease = before.lease;
        }
        if put.ignore_value {
            kept = Some(store.value(before, values)?);
        }
    }
    // Copy the key and value, which are slices of a large receive buffer.
    let value = kept.unwrap_or_else(|| Bytes::copy_from_slice(&put.value));
    effects.put(Bytes::copy_from_slice(&put.key), value.clone(), value, lease, None)?;
    Ok(())
}

/// Deletes the keys of a range in order. Returns their number and, with `prev_kv`, their previous versions.
///
/// Skipped tombstones count against `budget`, because every delete in a transaction could rescan the same range.
pub(crate) fn delete_range(
    effects: &mut Effects<'_>,
    delete: &DeleteRangeRequest,
    budget: &mut ScanBudget,
) -> Result<(i64, Vec<KvRef>), Error> {
    let range = KeyRange::new(&delete.key, &delete.range_end);
    let keys: Vec<Bytes> = match range.single() {
        Some(key) => vec![Bytes::copy_from_slice(key)],
        None => {
            let mut keys = Vec::new();
            let mut copier = KeyCopier::default();
            let stopped = effects.store.index.for_each(&range, None, |key, versions| {
                if versions.newest().is_live() {
                    keys.push(copier.copy(&key.parts()));
                } else if let Err(error) = budget.spend() {
                    return ControlFlow::Break(error);
                }
                ControlFlow::Continue(())
            });
            if let Some(error) = stopped {
                return Err(error);
            }
            keys
        }
    };
    // Fails with `RequestTooLarge` before any delete if the keys exceed the entry's size limit.
    effects.check_deletes(&keys)?;
    effects.reserve(keys.len());

    let mut deleted = 0;
    let mut prevs = Vec::new();
    for key in keys {
        if effects.delete(key)? {
            deleted += 1;
            if delete.prev_kv {
                prevs.extend(effects.last_prev().cloned());
            }
        }
    }
    Ok((deleted, prevs))
}

fn grant(effects: &mut Effects<'_>, id: LeaseId, ttl_seconds: i64, candidates: &[LeaseId]) -> Result<Outcome, Error> {
    if ttl_seconds > LEASE_TTL_SECONDS_MAX {
        return Err(Error::LeaseTtlTooLarge);
    }
    let lessor = &effects.store.lessor;
    let id = if id.0 != 0 {
        Some(id).filter(|id| !lessor.contains(*id))
    } else {
        candidates.iter().copied().find(|c| c.0 > 0 && !lessor.contains(*c))
    };
    let id = id.ok_or(Error::LeaseExists)?;
    let ttl_seconds = ttl_seconds.max(LEASE_TTL_SECONDS_MIN);
    effects.grant(id, ttl_seconds);
    Ok(Outcome::LeaseGrant { id, ttl_seconds })
}

/// Revokes an existing lease and deletes its keys, in key order and in one revision.
fn revoke(effects: &mut Effects<'_>, id: LeaseId) -> Result<(), Error> {
    let mut copier = KeyCopier::default();
    let attached = effects.store.lessor.get(id).map(|lease| lease.keys.iter()).unwrap_or_default();
    let keys: Vec<Bytes> = attached.map(|key| copier.copy(&[key])).collect();
    effects.reserve(keys.len());
    for key in keys {
        effects.delete(key)?;
    }
    effects.revoke(id)
}

/// Revokes an expired lease. Returns false if its keys do not fit in one entry, which leaves the rest for the next.
fn expire(effects: &mut Effects<'_>, id: LeaseId) -> Result<bool, Error> {
    match revoke(effects, id) {
        Ok(()) => Ok(true),
        // The failed step changed nothing, so the entry keeps the deletes before it.
        Err(Error::RequestTooLarge) if effects.has_changes() => Ok(false),
        Err(error) => Err(error),
    }
}

fn compact(effects: &mut Effects<'_>, revision: Revision) -> Result<Outcome, Error> {
    let head = &effects.store.head;
    if revision <= head.compact {
        return Err(Error::Compacted);
    }
    if revision > head.revision {
        return Err(Error::FutureRevision);
    }
    effects.compact(revision);
    Ok(Outcome::Compact)
}
