//! Quotas by key prefix.
//!
//! Usage is that of the versions in the key index, so it includes uncommitted entries and uncompacted history. Only
//! evaluation enforces a quota: the log holds the effects, so nodes need not agree on the quotas.

use crate::error::Error;
use crate::key_range::KeyRange;
use crate::store::Store;
use crate::types::ValueSource;
use netsy_api::ids::{Position, Revision};
use netsy_api::log::Mutation;
use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;

/// The most prefixes of one pattern that have a counter of their own. Clients choose them.
const COUNTERS_MAX: usize = if cfg!(test) { 4 } else { 4096 };
/// Prefixes that differ only after this many bytes share a counter.
const PREFIX_BYTES_MAX: usize = 256;
/// The name of the counter that further prefixes share. No prefix is empty.
const OVERFLOW: &[u8] = &[];

/// A limit for each prefix that matches a pattern.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PrefixQuota {
    /// A prefix, not empty, in which `*` stands for the bytes up to the next `/`.
    pub pattern: String,
    /// 0 exempts the prefix.
    pub bytes_max: u64,
}

impl PrefixQuota {
    /// What a version costs in addition to its key and value.
    pub const ROW_BYTES: usize = 64;
    /// An update may exceed the limit by the limit divided by this.
    pub const UPDATE_MARGIN_DIVISOR: u64 = 4;

    /// The index of the quota that a key counts against, and the key's prefix. That is the longest matching prefix, and
    /// among equals the most literal pattern.
    pub fn find<'q, 'k>(quotas: impl Iterator<Item = &'q Self>, key: &'k [u8]) -> Option<(usize, &'k [u8])> {
        let matches = quotas.enumerate().filter_map(|(at, quota)| Some((quota.matches(key)?, at)));
        let ((length, _), at) = matches.max()?;
        Some((at, &key[..length.min(PREFIX_BYTES_MAX)]))
    }

    /// The length of the matching prefix of `key`, and how many of its bytes the pattern spells out.
    fn matches(&self, key: &[u8]) -> Option<(usize, usize)> {
        let mut rest = key;
        let mut literal = 0;
        for (at, part) in self.pattern.split('*').enumerate() {
            if at > 0 {
                rest = &rest[rest.iter().position(|byte| *byte == b'/')?..];
            }
            rest = rest.strip_prefix(part.as_bytes())?;
            literal += part.len();
        }
        Some((key.len() - rest.len(), literal))
    }
}

/// The state of one quota.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QuotaUsage {
    /// The quota.
    pub quota: PrefixQuota,
    /// The bytes of its fullest prefix.
    pub bytes: u64,
    /// Requests that it has refused.
    pub refusals: u64,
}

/// A put that its quota has refused.
#[derive(Clone, Debug)]
pub struct RefusedPut {
    /// The quota's pattern.
    pub pattern: String,
    /// The key.
    pub key: bytes::Bytes,
    /// What the version would cost.
    pub bytes: u32,
    /// What the version that it would replace costs; `None` for a new key.
    pub replaced_bytes: Option<u32>,
    /// How far it would take its prefix beyond the limit.
    pub excess_bytes: u64,
}

#[derive(Debug)]
struct Account {
    quota: PrefixQuota,
    /// Bytes by prefix; never 0.
    counters: BTreeMap<Arc<[u8]>, u64>,
    refusals: u64,
}

/// What a version was charged, and to which counter. The key index has no space for it.
#[derive(Debug)]
struct Charge {
    prefix: Arc<[u8]>,
    account: u32,
    bytes: u32,
}

/// The quotas and their usage. Without quotas it stays empty.
#[derive(Debug, Default)]
pub(crate) struct Ledger {
    accounts: Vec<Account>,
    charges: BTreeMap<Position, Charge>,
    /// The compaction revision at the load. Until the index is compacted to it, usage includes rows that only wait for
    /// their deletion.
    pub(crate) loaded_compaction: Revision,
    /// The puts for which the last check failed.
    refused: Vec<RefusedPut>,
    /// Neither the quotas nor the NOSPACE alarm apply.
    pub(crate) is_waived: bool,
}

impl Ledger {
    /// Charges a version to [its quota](PrefixQuota::find).
    pub(crate) fn add(&mut self, position: Position, key: &[u8], value_bytes: usize) {
        let quotas = self.accounts.iter().map(|account| &account.quota);
        let Some((at, name)) = PrefixQuota::find(quotas, key) else { return };
        let Account { quota, counters, .. } = &mut self.accounts[at];
        if quota.bytes_max == 0 {
            return;
        }
        // While the overflow counter has rows, any prefix without a counter may be among them, and must stay there.
        let prefix: Arc<[u8]> = match counters.get_key_value(name).or_else(|| counters.get_key_value(OVERFLOW)) {
            Some((known, _)) => Arc::clone(known),
            None if counters.len() >= COUNTERS_MAX => Arc::from(OVERFLOW),
            None => Arc::from(name),
        };
        let bytes = u32::try_from(PrefixQuota::ROW_BYTES + key.len() + value_bytes).unwrap_or(u32::MAX);
        *counters.entry(Arc::clone(&prefix)).or_default() += u64::from(bytes);
        self.charges.insert(position, Charge { prefix, account: at as u32, bytes });
    }

    /// Refunds a version that has left the index.
    pub(crate) fn remove(&mut self, position: Position) {
        let Some(charge) = self.charges.remove(&position) else { return };
        let counters = &mut self.accounts[charge.account as usize].counters;
        let Some(bytes) = counters.get_mut(&charge.prefix) else { return };
        *bytes -= u64::from(charge.bytes);
        if *bytes == 0 {
            counters.remove(&charge.prefix);
        }
    }
}

impl Store {
    /// Sets the quotas of a store that is still empty.
    pub fn with_prefix_quotas(mut self, quotas: &[PrefixQuota]) -> Self {
        let account = |quota: &PrefixQuota| Account { quota: quota.clone(), counters: BTreeMap::new(), refusals: 0 };
        self.ledger.accounts = quotas.iter().map(account).collect();
        self
    }

    /// The quotas, for the store that replaces this one.
    pub fn prefix_quotas(&self) -> Vec<PrefixQuota> {
        self.ledger.accounts.iter().map(|account| account.quota.clone()).collect()
    }

    /// Charges a put or delete that is passed to [`load_row`](Self::load_row), which does not get its size.
    pub fn charge_loaded_row(&mut self, position: Position, key: &[u8], value_bytes: usize) {
        self.ledger.add(position, key, value_bytes);
    }

    /// The usage at the head, without exempt prefixes.
    pub fn quota_usage(&self) -> Vec<QuotaUsage> {
        let usage = |account: &Account| QuotaUsage {
            quota: account.quota.clone(),
            bytes: account.counters.values().copied().max().unwrap_or(0),
            refusals: account.refusals,
        };
        self.ledger.accounts.iter().filter(|account| account.quota.bytes_max > 0).map(usage).collect()
    }

    /// The puts for which quotas have just refused a request.
    pub fn take_refused_puts(&mut self) -> Vec<RefusedPut> {
        std::mem::take(&mut self.ledger.refused)
    }

    /// Runs `evaluate` without the quotas and the NOSPACE alarm. The request's earlier refusal, for `refused`, no longer counts.
    pub fn waiving_quotas<T>(&mut self, refused: &[RefusedPut], evaluate: impl FnOnce(&mut Self) -> T) -> T {
        let has_refused =
            |account: &&mut Account| refused.first().is_some_and(|put| put.pattern == account.quota.pattern);
        if let Some(account) = self.ledger.accounts.iter_mut().find(has_refused) {
            account.refusals -= 1;
        }

        self.ledger.is_waived = true;
        let result = evaluate(self);
        self.ledger.is_waived = false;
        result
    }

    /// For the simulator: the total bytes of each quota by its counters, and by a recount of the index and the values.
    pub fn recount_quotas(&self, values: &dyn ValueSource) -> Result<[Vec<u64>; 2], Error> {
        let mut recount = Store::new(self.config).with_prefix_quotas(&self.prefix_quotas()).ledger;
        let failed = self.index.for_each(&KeyRange::new(&[], &[0]), None, |key, versions| {
            let key = key.to_vec();
            for version in versions.all() {
                match version.is_live().then(|| self.value(version, values)).transpose() {
                    Ok(value) => recount.add(version.position, &key, value.map_or(0, |value| value.len())),
                    Err(error) => return ControlFlow::Break(error),
                }
            }
            ControlFlow::Continue(())
        });
        let totals = |ledger: &Ledger| -> Vec<u64> {
            ledger.accounts.iter().map(|account| account.counters.values().sum::<u64>()).collect()
        };
        failed.map_or_else(|| Ok([totals(&self.ledger), totals(&recount)]), Err)
    }

    /// Checks the mutations of the entry being evaluated, which are already charged and begin at `first`.
    pub(crate) fn check_quotas(&mut self, first: Position, mutations: &[Mutation]) -> Result<(), Error> {
        let overstates_usage = self.compacted_physically() < self.ledger.loaded_compaction;
        // etcd has already acknowledged the writes of a migration.
        if self.ledger.charges.is_empty() || overstates_usage || self.is_migrating() || self.ledger.is_waived {
            return Ok(());
        }

        self.ledger.refused.clear();
        for (position, mutation) in (first.0..).zip(mutations) {
            let Mutation::Put { key, version, .. } = mutation else { continue };
            let Some(charge) = self.ledger.charges.get(&Position(position)) else { continue };
            let account = &mut self.ledger.accounts[charge.account as usize];

            // Updates get a margin, because Kubernetes deletes many objects by first updating them.
            let is_update = *version > 1;
            let margin = if is_update { account.quota.bytes_max / PrefixQuota::UPDATE_MARGIN_DIVISOR } else { 0 };
            let limit = account.quota.bytes_max.saturating_add(margin);
            let excess_bytes = account.counters.get(&charge.prefix).map_or(0, |bytes| bytes.saturating_sub(limit));

            if excess_bytes > 0 {
                // A request counts as one refusal, against the quota of its first refused put.
                account.refusals += u64::from(self.ledger.refused.is_empty());
                let replaced =
                    if is_update { self.index.get(key).and_then(|all| all.before(Position(position))) } else { None };
                let replaced_bytes =
                    replaced.and_then(|old| self.ledger.charges.get(&old.position)).map(|old| old.bytes);
                let pattern = account.quota.pattern.clone();
                let key = key.clone();
                let bytes = charge.bytes;
                self.ledger.refused.push(RefusedPut { pattern, key, bytes, replaced_bytes, excess_bytes });
            }
        }

        if self.ledger.refused.is_empty() { Ok(()) } else { Err(Error::NoSpace) }
    }
}

#[cfg(test)]
mod tests;
