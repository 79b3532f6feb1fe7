//! Which NOSPACE alarms may clear themselves.
//!
//! The log does not record why an alarm was raised. The Primary that evaluates it knows. Any other process attributes it to
//! the quota only if it sees the alarm while the database is nearly full, so that an operator's alarm stays.

use netsy_api::ids::Position;
use netsy_mvcc::Store;
use parking_lot::Mutex;
use std::collections::BTreeMap;

#[derive(Clone, Copy, Debug)]
pub(crate) enum AlarmCause {
    /// The quota, with this many bytes in use.
    Quota(u64),
    /// A client's request.
    Request,
}

/// The known causes, by the row that raised the alarm.
#[derive(Debug, Default)]
pub(crate) struct AlarmCauses(Mutex<BTreeMap<Position, AlarmCause>>);

impl AlarmCauses {
    /// Records why the alarm of `member_id` is active.
    pub(crate) fn record(&self, store: &Store, member_id: u64, cause: AlarmCause) {
        let active = store.nospace_alarms();
        let mut causes = self.0.lock();
        causes.retain(|row, _| active.contains_key(row));
        causes.extend(active.iter().filter(|(_, member)| **member == member_id).map(|(row, _)| (*row, cause)));
    }

    /// The members whose alarms are to be cleared now that `used` bytes are in use.
    pub(crate) fn clearable(&self, store: &Store, used: u64, quota: u64) -> Vec<u64> {
        let active = store.nospace_alarms();
        let mut causes = self.0.lock();
        causes.retain(|row, _| active.contains_key(row));
        let mut members = Vec::new();
        for (row, member_id) in active {
            match causes.get(&row).copied() {
                // One large request can raise the alarm well below the quota. It would again, unless space was freed.
                Some(AlarmCause::Quota(then)) if used < then.min(quota) / 5 * 4 => members.push(member_id),
                None if used >= quota / 10 * 9 => {
                    causes.insert(row, AlarmCause::Quota(quota));
                }
                _ => {}
            }
        }
        members
    }
}
