//! The writes that wait for the window, in fair order: first among clients, then among the prefixes of one client.
//! Responses that wait for memory use it too, with connections in the place of prefixes.
//!
//! Both levels use self-clocked fair queuing (Golestani, 1994). A member's turn is the turn that was served last plus the
//! cost of its write. Busy members thus get equal bytes, and a small write of an idle one passes their backlog.
//!
//! A client chooses its prefixes, and several programs may share its name or address. A flood over thousands of prefixes would
//! give a large write a thousandth of the client's share. So a client's oldest write goes first once it has waited
//! [`DELAY_FACTOR_MAX`] times as long as in a single queue.

use super::flow::Flow;
use std::collections::{BTreeMap, BTreeSet};

const DELAY_FACTOR_MAX: u64 = 2;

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

    fn get(&self, key: u64) -> Option<&V> {
        self.members.get(&key).map(|(_, member)| member)
    }

    fn get_mut(&mut self, key: u64) -> Option<&mut V> {
        self.members.get_mut(&key).map(|(_, member)| member)
    }

    fn first(&self) -> Option<u64> {
        self.order.first().map(|(_, key)| *key)
    }

    /// Ends a member's turn. One that was served early leaves the clock alone.
    fn served(&mut self, key: u64, cost: u64) {
        let is_first = self.first() == Some(key);
        let Some((turn, _)) = self.members.get_mut(&key) else { return };
        if is_first {
            self.clock = *turn;
        }
        self.order.remove(&(*turn, key));
        *turn += cost;
        self.order.insert((*turn, key));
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

/// The writes of one client.
struct Client<T> {
    prefixes: Turns<Backlog<T>>,
    by_bytes: BTreeSet<(u64, u64)>,
    /// By ticket number: the write's prefix, and the value of `served` from which it is overdue.
    arrivals: BTreeMap<u64, (u64, u64)>,
    bytes: u64,
    served: u64,
}

impl<T> Default for Client<T> {
    fn default() -> Self {
        Self { prefixes: Turns::default(), by_bytes: BTreeSet::new(), arrivals: BTreeMap::new(), bytes: 0, served: 0 }
    }
}

impl<T> Client<T> {
    fn push(&mut self, prefix: u64, ticket: u64, cost: u64, write: T) {
        let backlog = self.prefixes.join(prefix, cost);
        self.by_bytes.remove(&(backlog.bytes, prefix));
        backlog.writes.insert(ticket, (cost, write));
        backlog.bytes += cost;
        self.by_bytes.insert((backlog.bytes, prefix));
        self.bytes += cost;
        self.arrivals.insert(ticket, (prefix, self.served + DELAY_FACTOR_MAX * self.bytes));
    }

    /// The prefix of the next write.
    fn next_prefix(&self) -> Option<u64> {
        let (_, &(oldest, due)) = self.arrivals.first_key_value()?;
        if due <= self.served { Some(oldest) } else { self.prefixes.first() }
    }

    /// Ends the turn of the next write, and returns its prefix, ticket number and cost.
    fn serve(&mut self) -> Option<(u64, u64, u64)> {
        let prefix = self.next_prefix()?;
        let (&ticket, &(cost, _)) = self.prefixes.get(prefix)?.writes.first_key_value()?;
        self.prefixes.served(prefix, cost);
        self.served += cost;
        Some((prefix, ticket, cost))
    }

    fn remove(&mut self, prefix: u64, ticket: u64) -> Option<(u64, T)> {
        let backlog = self.prefixes.get_mut(prefix)?;
        let (cost, write) = backlog.writes.remove(&ticket)?;
        self.arrivals.remove(&ticket);
        self.bytes -= cost;
        self.by_bytes.remove(&(backlog.bytes, prefix));
        backlog.bytes -= cost;
        if backlog.writes.is_empty() {
            self.prefixes.leave(prefix);
        } else {
            self.by_bytes.insert((backlog.bytes, prefix));
        }
        Some((cost, write))
    }
}

pub(super) struct FairQueue<T> {
    clients: Turns<Client<T>>,
    by_bytes: BTreeSet<(u64, u64)>,
    tickets: u64,
}

impl<T> FairQueue<T> {
    pub(super) fn new() -> Self {
        Self { clients: Turns::default(), by_bytes: BTreeSet::new(), tickets: 0 }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.by_bytes.is_empty()
    }

    /// Returns the write's ticket number.
    pub(super) fn push(&mut self, flow: Flow, cost: u64, write: T) -> u64 {
        self.tickets += 1;
        let client = self.clients.join(flow.client, cost);
        self.by_bytes.remove(&(client.bytes, flow.client));
        client.push(flow.prefix, self.tickets, cost, write);
        self.by_bytes.insert((client.bytes, flow.client));
        self.tickets
    }

    /// The write whose turn it is.
    pub(super) fn peek(&self) -> Option<&T> {
        let client = self.clients.get(self.clients.first()?)?;
        let backlog = client.prefixes.get(client.next_prefix()?)?;
        backlog.writes.values().next().map(|(_, write)| write)
    }

    /// Takes the write whose turn it is, with its cost.
    pub(super) fn pop(&mut self) -> Option<(u64, T)> {
        let client = self.clients.first()?;
        let (prefix, ticket, cost) = self.clients.get_mut(client)?.serve()?;
        self.clients.served(client, cost);
        self.remove(Flow { client, prefix }, ticket)
    }

    /// Takes a write out of turn, if it still waits.
    pub(super) fn remove(&mut self, flow: Flow, ticket: u64) -> Option<(u64, T)> {
        let client = self.clients.get_mut(flow.client)?;
        let (cost, write) = client.remove(flow.prefix, ticket)?;
        self.by_bytes.remove(&(client.bytes + cost, flow.client));
        if client.arrivals.is_empty() {
            self.clients.leave(flow.client);
        } else {
            self.by_bytes.insert((client.bytes, flow.client));
        }
        Some((cost, write))
    }

    /// Takes a write to make space for `cost` more in `flow`: the newest of the longest flow, of the client with the most bytes.
    /// A client's own writes yield only from a longer flow that has several, so a flood cannot push out one large write.
    pub(super) fn evict_for(&mut self, flow: Option<Flow>, cost: u64) -> Option<(u64, T)> {
        let own = flow.and_then(|flow| self.clients.get(flow.client));
        let &(bytes, heaviest) = self.by_bytes.last()?;
        let is_other = bytes > own.map_or(0, |own| own.bytes) + cost;
        let (client, from) = if is_other { (heaviest, self.clients.get(heaviest)?) } else { (flow?.client, own?) };
        let &(longest_bytes, prefix) = from.by_bytes.last()?;
        let writes = &from.prefixes.get(prefix)?.writes;
        let own_bytes = flow.and_then(|flow| from.prefixes.get(flow.prefix)).map_or(0, |backlog| backlog.bytes);
        if writes.len() > 1 && (is_other || longest_bytes > own_bytes + cost) {
            return self.remove(Flow { client, prefix }, *writes.last_key_value()?.0);
        }
        let (&newest, &(prefix, _)) = from.arrivals.last_key_value()?;
        if is_other { self.remove(Flow { client, prefix }, newest) } else { None }
    }
}
