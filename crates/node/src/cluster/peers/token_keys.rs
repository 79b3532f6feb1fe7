//! The public keys that verify simple tokens. Nodes exchange them over their peer connections and never store them, so
//! that a token outlives the process that signed it.
//!
//! Each key has its own clock, on which the key and its tokens expire. That clock travels with the key, and each node
//! advances it by its monotonic clock. So no wall clock affects a token's lifetime.

use crate::cluster::peers::PeerLinks;
use crate::cluster::peers::call::PeerCall;
use crate::host::clock::boot_millis;
use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use netsy_api::ids::NodeId;
use netsy_api::peer::{self, token_keys::Key};
use netsy_peer::ForwardReply;
use parking_lot::Mutex;
use prost::Message;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// A process has at most two keys that have not expired.
const KEYS_MAX: usize = 1_024;
/// How long a request waits for a peer that does not respond.
const TIMEOUT: Duration = Duration::from_millis(500);

/// An Ed25519 public key.
pub type TokenKey = [u8; 32];

/// The keys that this node knows.
pub struct TokenKeys {
    peers: Arc<PeerLinks>,
    known: Mutex<Known>,
    /// When the last search began. Held during a search, so that unknown keys cause one request per peer at a time.
    searched: tokio::sync::Mutex<Option<Instant>>,
}

impl TokenKeys {
    pub(crate) fn new(peers: Arc<PeerLinks>) -> Self {
        Self { peers, known: Mutex::default(), searched: Default::default() }
    }

    /// The time on the clock of `key`, in seconds. `None` unless a node of this cluster has published the key, and it
    /// has not expired.
    pub fn clock(&self, key: &TokenKey) -> Option<u64> {
        let now = boot_millis();
        let lifetime = *self.known.lock().0.get(key)?;
        lifetime.seconds_left(now).map(|left| lifetime.expires - left)
    }

    fn contains(&self, key: &TokenKey) -> bool {
        self.clock(key).is_some()
    }

    /// Adds a key whose clock shows `clock` now and which is valid through `expires`, both in seconds, and sends it to
    /// the connected peers.
    pub async fn publish(&self, key: TokenKey, clock: u64, expires: u64) {
        let now = boot_millis();
        let lifetime = Lifetime::new(expires, clock.saturating_mul(1_000), now);
        self.known.lock().add(lifetime.map(|lifetime| (key, lifetime)), now);
        self.exchange_until(|| false).await;
    }

    /// Requests the keys of the connected peers, unless `key` is known.
    pub async fn search(&self, key: &TokenKey) {
        let arrived = Instant::now();
        let mut searched = self.searched.lock().await;
        if self.contains(key) {
            return;
        }

        // A complete search that began while this call waited for the lock would have found the key.
        let has_searched_since = searched.is_some_and(|began| began > arrived);
        if has_searched_since {
            return;
        }

        let began = Instant::now();
        self.exchange_until(|| self.contains(key)).await;

        // A search that finds its key ends early, so it says nothing about other keys.
        let is_complete = !self.contains(key);
        *searched = is_complete.then_some(began);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.known.lock().0.is_empty()
    }

    pub(crate) fn serve(&self, request: Bytes) -> ForwardReply {
        self.merge(request);
        ForwardReply::Answer(self.encode())
    }

    /// Exchanges keys with all connected peers at once. Abandons the remaining exchanges as soon as `is_done`.
    async fn exchange_until(&self, is_done: impl Fn() -> bool) {
        let peers = self.peers.connected();
        let mut exchanges: FuturesUnordered<_> = peers.iter().map(|peer| self.exchange(&peer.node_id)).collect();
        while exchanges.next().await.is_some() {
            if is_done() {
                break;
            }
        }
    }

    /// Sends this node's keys to `peer`, and adds the peer's keys if it responds.
    pub(crate) async fn exchange(&self, peer: &NodeId) {
        if let Some(response) = self.peers.call(peer, PeerCall::TokenKeys, self.encode(), TIMEOUT).await {
            self.merge(response);
        }
    }

    fn encode(&self) -> Bytes {
        self.known.lock().message(boot_millis()).encode_to_vec().into()
    }

    /// Ignores a message that cannot be decoded.
    fn merge(&self, message: Bytes) {
        let received = peer::TokenKeys::decode(message).unwrap_or_default();
        self.known.lock().merge(received, boot_millis());
    }
}

/// When a key expires.
#[derive(Clone, Copy)]
struct Lifetime {
    /// The last valid second on the key's clock.
    expires: u64,
    /// How far the key's clock is ahead of this node's monotonic clock.
    ahead_ms: i64,
}

/// `boot_ms` is always this node's monotonic clock.
impl Lifetime {
    fn new(expires: u64, clock_ms: u64, boot_ms: u64) -> Option<Self> {
        Some(Self { expires, ahead_ms: clock_ms.checked_signed_diff(boot_ms)? })
    }

    fn clock_ms(self, boot_ms: u64) -> u64 {
        boot_ms.saturating_add_signed(self.ahead_ms)
    }

    /// `None` once the key has expired.
    fn seconds_left(self, boot_ms: u64) -> Option<u64> {
        self.expires.checked_sub(self.clock_ms(boot_ms) / 1_000)
    }
}

#[derive(Default)]
struct Known(BTreeMap<TokenKey, Lifetime>);

impl Known {
    fn message(&self, boot_ms: u64) -> peer::TokenKeys {
        let key = |(key, lifetime): (&TokenKey, &Lifetime)| Key {
            public_key: key.to_vec().into(),
            expires: lifetime.expires,
            clock_ms: Some(lifetime.clock_ms(boot_ms)),
        };
        peer::TokenKeys { keys: self.0.iter().map(key).collect() }
    }

    /// Adds the keys in a peer's message, except those of the wrong length or without a clock.
    fn merge(&mut self, received: peer::TokenKeys, boot_ms: u64) {
        let keys = received.keys.into_iter().filter_map(|key| {
            let public_key = TokenKey::try_from(key.public_key.as_ref()).ok()?;
            Some((public_key, Lifetime::new(key.expires, key.clock_ms?, boot_ms)?))
        });
        self.add(keys, boot_ms);
    }

    /// Adds `keys` and drops the expired keys. Beyond [`KEYS_MAX`], keeps the keys that expire last.
    fn add(&mut self, keys: impl IntoIterator<Item = (TokenKey, Lifetime)>, boot_ms: u64) {
        for (key, lifetime) in keys {
            let known = self.0.entry(key).or_insert(lifetime);
            // A message's delay makes the clock in it late, so the latest reading is the best.
            known.ahead_ms = known.ahead_ms.max(lifetime.ahead_ms);
        }
        self.0.retain(|_, lifetime| lifetime.seconds_left(boot_ms).is_some());

        if self.0.len() > KEYS_MAX {
            let mut newest_first: Vec<_> = std::mem::take(&mut self.0).into_iter().collect();
            newest_first.sort_by_key(|(_, lifetime)| std::cmp::Reverse(lifetime.seconds_left(boot_ms)));
            self.0.extend(newest_first.into_iter().take(KEYS_MAX));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: TokenKey = [7; 32];

    fn at(seconds: u64) -> u64 {
        seconds * 1_000
    }

    /// A message with a key that expires at 10,600.
    fn message(clock: Option<u64>) -> peer::TokenKeys {
        let clock_ms = clock.map(|seconds| seconds * 1_000);
        peer::TokenKeys { keys: vec![Key { public_key: KEY.to_vec().into(), expires: 10_600, clock_ms }] }
    }

    #[test]
    fn expired_keys_are_dropped_and_the_others_are_bounded() {
        let key = |number: u64| {
            (std::array::from_fn(|at| number.to_le_bytes()[at % 8]), Lifetime { expires: number, ahead_ms: 0 })
        };
        let expiries = |known: &Known| known.0.values().map(|lifetime| lifetime.expires).collect::<Vec<_>>();
        let mut known = Known::default();
        known.add((1..=10).map(key), at(8));
        assert_eq!(expiries(&known), [8, 9, 10]);
        known.add((11..=2_000).map(key), at(8));
        assert_eq!((known.0.len(), expiries(&known).into_iter().min()), (KEYS_MAX, Some(2_001 - KEYS_MAX as u64)));
    }

    #[test]
    fn no_wall_clock_affects_a_key() {
        let mut relay = Known::default();
        relay.merge(message(Some(10_000)), at(50));
        let mut known = Known::default();
        known.merge(relay.message(at(150)), at(70_000));

        let left = [70_000, 70_500, 70_501].map(|boot| known.0[&KEY].seconds_left(at(boot)));
        assert_eq!(left, [Some(500), Some(0), None]);
    }

    #[test]
    fn neither_a_delayed_message_nor_one_without_a_clock_extends_a_key() {
        let now = at(50);
        let mut known = Known::default();
        known.merge(message(None), now);
        assert!(known.0.is_empty());

        for clock in [Some(10_100), Some(10_000), None] {
            known.merge(message(clock), now);
            assert_eq!(known.0[&KEY].seconds_left(now), Some(500));
        }
    }
}
