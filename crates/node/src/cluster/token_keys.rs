//! The public keys that verify simple tokens. Nodes exchange them over their peer connections and never store them, so
//! that a token outlives the process that signed it.

use super::peers::PeerLinks;
use crate::cluster::peer_call::PeerCall;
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

    /// Whether a node of this cluster has published `key`, and it has not expired.
    pub fn contains(&self, key: &TokenKey) -> bool {
        self.known.lock().0.get(key).is_some_and(|expires| now() <= *expires)
    }

    /// Adds a key that is valid through `expires`, in Unix seconds, and sends it to the connected peers.
    pub async fn publish(&self, key: TokenKey, expires: u64) {
        self.known.lock().add([(key, expires)], now());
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
        let key = |(key, expires): (&TokenKey, &u64)| Key { public_key: key.to_vec().into(), expires: *expires };
        let known = self.known.lock();
        let keys = known.0.iter().map(key).collect();
        peer::TokenKeys { keys }.encode_to_vec().into()
    }

    /// Adds the keys in a peer's message. Ignores a message that cannot be decoded, and keys of the wrong length.
    fn merge(&self, message: Bytes) {
        let received = peer::TokenKeys::decode(message).unwrap_or_default();
        let keys = received.keys.into_iter().filter_map(|key| {
            let public_key = TokenKey::try_from(key.public_key.as_ref()).ok()?;
            Some((public_key, key.expires))
        });
        self.known.lock().add(keys, now());
    }
}

/// Each key's expiry.
#[derive(Default)]
struct Known(BTreeMap<TokenKey, u64>);

impl Known {
    /// Adds `keys` and drops the expired keys. Beyond [`KEYS_MAX`], keeps the keys that expire last.
    fn add(&mut self, keys: impl IntoIterator<Item = (TokenKey, u64)>, now: u64) {
        self.0.extend(keys);
        self.0.retain(|_, expires| now <= *expires);

        if self.0.len() > KEYS_MAX {
            let mut newest_first: Vec<_> = std::mem::take(&mut self.0).into_iter().collect();
            newest_first.sort_by_key(|(_, expires)| std::cmp::Reverse(*expires));
            self.0.extend(newest_first.into_iter().take(KEYS_MAX));
        }
    }
}

fn now() -> u64 {
    netsy_runtime::unix_time().as_secs()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expired_keys_are_dropped_and_the_others_are_bounded() {
        let key = |number: u64| (std::array::from_fn(|at| number.to_le_bytes()[at % 8]), number);
        let mut known = Known::default();
        known.add((1..=10).map(key), 8);
        assert_eq!(known.0.values().collect::<Vec<_>>(), [&8, &9, &10]);
        known.add((11..=2_000).map(key), 8);
        assert_eq!((known.0.len(), known.0.values().min()), (KEYS_MAX, Some(&(2_001 - KEYS_MAX as u64))));
    }
}
