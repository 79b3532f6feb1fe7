//! Evaluates the compares of transactions.

use crate::error::Error;
use crate::key_index::Version;
use crate::key_range::KeyRange;
use crate::store::Store;
use crate::types::{ValueRef, ValueSource};
use netsy_api::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use netsy_api::etcdserverpb::request_op::Request;
use netsy_api::etcdserverpb::{Compare, TxnRequest};
use netsy_api::ids::Revision;
use std::cmp::Ordering;
use std::ops::ControlFlow;

/// The scan cost, in keys, of reading an uncached value, which may need disk I/O.
const STORED_VALUE_KEYS: usize = 100;

/// The number of keys that a transaction may still scan.
pub(crate) struct ScanBudget(pub(crate) usize);

impl ScanBudget {
    pub(crate) fn spend(&mut self) -> Result<(), Error> {
        self.0 = self.0.checked_sub(1).ok_or(Error::TooManyOps)?;
        Ok(())
    }

    /// Call it before each read of a value from the local database.
    pub(crate) fn spend_value(&mut self) -> Result<(), Error> {
        self.0 = self.0.checked_sub(STORED_VALUE_KEYS).ok_or(Error::TooManyOps)?;
        Ok(())
    }
}

/// The branch that each transaction takes (true for success), in pre-order.
pub(crate) type Path = Vec<bool>;

/// Evaluates all compares up front, at revision `at`. As in etcd, those of a nested transaction do not see the effects
/// of earlier operations.
pub(crate) struct Compares<'a> {
    pub(crate) store: &'a Store,
    pub(crate) at: Revision,
    pub(crate) values: &'a dyn ValueSource,
    pub(crate) budget: &'a mut ScanBudget,
}

impl Compares<'_> {
    /// The branches that `txn` and its nested transactions take.
    pub(crate) fn path(&mut self, txn: &TxnRequest) -> Result<Path, Error> {
        let mut path = Vec::with_capacity(1);
        self.walk(txn, &mut path)?;
        Ok(path)
    }

    fn walk(&mut self, txn: &TxnRequest, path: &mut Path) -> Result<(), Error> {
        let mut holds = true;
        for compare in &txn.compare {
            if !self.holds(compare)? {
                holds = false;
                break;
            }
        }
        path.push(holds);
        for op in if holds { &txn.success } else { &txn.failure } {
            if let Some(Request::RequestTxn(nested)) = &op.request {
                self.walk(nested, path)?;
            }
        }
        Ok(())
    }

    /// A compare must hold for every key in its range. If there is none, a value compare fails, and other compares see
    /// a key whose numeric fields are all 0.
    ///
    /// Fails with `TooManyOps` once the scan budget is spent. Deleted keys that are still indexed count against it.
    fn holds(&mut self, compare: &Compare) -> Result<bool, Error> {
        let range = KeyRange::new(&compare.key, &compare.range_end);
        let store = self.store;

        if let Some(key) = range.single() {
            self.budget.spend()?;
            if let Some(version) = store.index.get(key).and_then(|versions| versions.at(self.at)) {
                return self.holds_for(compare, version);
            }
        } else {
            let mut has_live_key = false;
            let mut unreadable = None;
            let stopped = store.index.for_each(&range, None, |_, versions| {
                if let Err(error) = self.budget.spend() {
                    return ControlFlow::Break(Err(error));
                }
                let Some(version) = versions.at(self.at) else { return ControlFlow::Continue(()) };
                has_live_key = true;
                match self.holds_for(compare, version) {
                    Ok(true) => ControlFlow::Continue(()),
                    // The scan goes on, so that a source that fetches values afterwards learns of all at once.
                    Err(error @ Error::ValueUnreadable { .. }) => {
                        unreadable.get_or_insert(error);
                        ControlFlow::Continue(())
                    }
                    other => ControlFlow::Break(other),
                }
            });

            if let Some(error) = unreadable {
                return Err(error);
            }
            if let Some(result) = stopped {
                return result;
            }
            if has_live_key {
                return Ok(true);
            }
        }
        Ok(holds_for_missing_key(compare))
    }

    /// Whether `compare` holds for one live `version`. An unknown target compares as equal.
    fn holds_for(&mut self, compare: &Compare, version: &Version) -> Result<bool, Error> {
        let ordering = match number_target(compare) {
            Some(wanted) => match compare.target() {
                CompareTarget::Version => version.version.cmp(&wanted),
                CompareTarget::Create => version.create.0.cmp(&wanted),
                CompareTarget::Mod => version.main.0.cmp(&wanted),
                CompareTarget::Lease => version.lease.0.cmp(&wanted),
                CompareTarget::Value => Ordering::Equal,
            },
            None if is_known(compare.target) => {
                let wanted: &[u8] = match &compare.target_union {
                    Some(TargetUnion::Value(value)) => value,
                    _ => &[],
                };
                let value = match self.store.value_ref(version) {
                    ValueRef::Here(value) => value,
                    ValueRef::Stored(_) | ValueRef::Omitted => {
                        self.budget.spend_value()?;
                        self.store.value(version, self.values)?
                    }
                };
                (*value).cmp(wanted)
            }
            None => Ordering::Equal,
        };

        Ok(accepts(compare.result, ordering))
    }
}

fn holds_for_missing_key(compare: &Compare) -> bool {
    let ordering = number_target(compare).map_or(Ordering::Equal, |wanted| 0.cmp(&wanted));
    compare.target != CompareTarget::Value as i32 && accepts(compare.result, ordering)
}

fn is_known(target: i32) -> bool {
    CompareTarget::try_from(target).is_ok()
}

/// The compare's numeric operand, which is 0 if it is missing or does not match the target. `None` if the target is not
/// numeric.
fn number_target(compare: &Compare) -> Option<i64> {
    let union = compare.target_union.as_ref();
    let number = match (CompareTarget::try_from(compare.target).ok()?, union) {
        (CompareTarget::Value, _) => return None,
        (CompareTarget::Version, Some(TargetUnion::Version(n))) => *n,
        (CompareTarget::Create, Some(TargetUnion::CreateRevision(n))) => *n,
        (CompareTarget::Mod, Some(TargetUnion::ModRevision(n))) => *n,
        (CompareTarget::Lease, Some(TargetUnion::Lease(n))) => *n,
        _ => 0,
    };
    Some(number)
}

/// As in etcd, an unknown operator always holds.
fn accepts(result: i32, ordering: Ordering) -> bool {
    match CompareResult::try_from(result) {
        Ok(CompareResult::Equal) => ordering.is_eq(),
        Ok(CompareResult::NotEqual) => ordering.is_ne(),
        Ok(CompareResult::Greater) => ordering.is_gt(),
        Ok(CompareResult::Less) => ordering.is_lt(),
        Err(_) => true,
    }
}
