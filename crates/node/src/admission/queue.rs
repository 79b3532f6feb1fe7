//! The writes that wait for the window, in fair order: first among callers, then among the prefixes of one caller.
//!
//! Both levels use self-clocked fair queuing (Golestani, 1994). A member's turn is the turn that was served last plus the
//! cost of its write. Busy members thus get equal bytes, and a small write of an idle one passes their backlog. Every turn
//! advances the clock, so a stream of new prefixes starves nobody.

use super::flow::Flow;
use std::collections::{BTreeMap, BTreeSet};

/// A virtual time in bytes, and the member.
type Turn = (u64, u64);

/// One level. A member exists only while it has writes, so the limit on their bytes bounds the members.
struct Turns<V> {
    members: BTreeMap<u64, (u64, V)>,
    order: BTreeSet<Turn>,
    clock: u64,
}

impl<V> Default for Turns<V> {
    fn default() -> Self {
        Self { members: BTreeMap::new(), order: BTreeSet::new(), clock: 0 }
    }
}

impl<V: Default> Turns<V> {
    fn join(&mut self, key: u64, cost: u64) -> &mut V {
        let (turn, member) = self.members.entry(key).or_insert_with(|| (self.clock + cost, V::default()));
        self.order.insert((*turn, key));
        member
    }

    fn get_mut(&mut self, key: u64) -> Option<&mut V> {
        self.members.get_mut(&key).map(|(_, member)| member)
    }

    fn first(&self) -> Option<u64> {
        self.order.first().map(|(_, key)| *key)
    }

    /// Ends the first member's turn.
    fn served(&mut self, cost: u64) {
        let Some((now, key)) = self.order.pop_first() else { return };
        self.clock = now;
        if let Some((turn, _)) = self.members.get_mut(&key) {
            *turn = now + cost;
            self.order.insert((*turn, key));
        }
    }

    fn leave(&mut self, key: u64) {
        if let Some((turn, _)) = self.members.remove(&key) {
            self.order.remove(&(turn, key));
        }
    }
}

/// The writes of one flow with their costs, by ticket number, which is the order of arrival.
struct Backlog<T> {
    writes: BTreeMap<u64, (u64, T)>,
    bytes: u64,
}

impl<T> Default for Backlog<T> {
    fn default() -> Self {
        Self { writes: BTreeMap::new(), bytes: 0 }
    }
}

pub(super) struct FairQueue<T> {
    callers: Turns<Turns<Backlog<T>>>,
    by_bytes: BTreeSet<(u64, Flow)>,
    tickets: u64,
}

impl<T> FairQueue<T> {
    pub(super) fn new() -> Self {
        Self { callers: Turns::default(), by_bytes: BTreeSet::new(), tickets: 0 }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.by_bytes.is_empty()
    }

    /// Returns the write's ticket number.
    pub(super) fn push(&mut self, flow: Flow, cost: u64, write: T) -> u64 {
        self.tickets += 1;
        let backlog = self.callers.join(flow.caller, cost).join(flow.prefix, cost);
        self.by_bytes.remove(&(backlog.bytes, flow));
        backlog.writes.insert(self.tickets, (cost, write));
        backlog.bytes += cost;
        self.by_bytes.insert((backlog.bytes, flow));
        self.tickets
    }

    /// Takes the write whose turn it is, with its cost.
    pub(super) fn pop(&mut self) -> Option<(u64, T)> {
        let caller = self.callers.first()?;
        let prefixes = self.callers.get_mut(caller)?;
        let prefix = prefixes.first()?;
        let (ticket, cost) = prefixes.get_mut(prefix)?.writes.first_key_value().map(|(at, write)| (*at, write.0))?;
        prefixes.served(cost);
        self.callers.served(cost);
        self.remove(Flow { caller, prefix }, ticket)
    }

    /// Takes a write out of turn, if it still waits.
    pub(super) fn remove(&mut self, flow: Flow, ticket: u64) -> Option<(u64, T)> {
        let prefixes = self.callers.get_mut(flow.caller)?;
        let backlog = prefixes.get_mut(flow.prefix)?;
        let (cost, write) = backlog.writes.remove(&ticket)?;
        self.by_bytes.remove(&(backlog.bytes, flow));
        backlog.bytes -= cost;
        if backlog.writes.is_empty() {
            prefixes.leave(flow.prefix);
        } else {
            self.by_bytes.insert((backlog.bytes, flow));
        }
        if prefixes.members.is_empty() {
            self.callers.leave(flow.caller);
        }
        Some((cost, write))
    }

    /// Takes the newest write of the longest flow, if that is longer than `flow` would be with `cost` more.
    pub(super) fn evict_for(&mut self, flow: Option<Flow>, cost: u64) -> Option<(u64, T)> {
        let own = flow.and_then(|flow| self.backlog(flow)).map_or(0, |backlog| backlog.bytes);
        let (_, longest) = self.by_bytes.last().copied().filter(|(bytes, _)| *bytes > own + cost)?;
        let ticket = *self.backlog(longest)?.writes.last_key_value()?.0;
        self.remove(longest, ticket)
    }

    fn backlog(&self, flow: Flow) -> Option<&Backlog<T>> {
        let (_, prefixes) = self.callers.members.get(&flow.caller)?;
        prefixes.members.get(&flow.prefix).map(|(_, backlog)| backlog)
    }
}
