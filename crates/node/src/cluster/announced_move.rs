//! The latest move to another bucket that this node has heard of (R31).
//!
//! The nodes pass it on to each other and keep it in memory. An announcement starts no move: it tells operators what is
//! pending, and makes a stopping voter keep its vote.

use crate::cluster::Registry;
use crate::cluster::peers::PeerLinks;
use crate::cluster::peers::call::PeerCall;
use crate::host::clock::unix_millis;
use futures::future::join_all;
use netsy_api::destination::Destination;
use netsy_api::ids::{NodeId, UnixMillis};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// An announcement is forgotten after this long. Its claim stays valid.
const TTL: Duration = Duration::from_secs(24 * 3_600);
/// A peer that misses an announcement gets it when it connects again.
const SEND_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Announcement {
    destination: Destination,
    /// No election or revocation through an earlier bucket can succeed any more.
    is_complete: bool,
    at: UnixMillis,
}

/// The latest pending move, and the latest complete one.
#[derive(Default)]
pub(crate) struct Announcements {
    pending: Mutex<Option<Announcement>>,
    complete: Mutex<Option<Announcement>>,
}

impl Announcements {
    /// Records a move that this node has learned of first.
    pub(crate) fn make(&self, destination: Destination, is_complete: bool) {
        // It replaces the previous announcement, even if that came from a clock that is ahead.
        let previous = self.pending.lock().as_ref().map_or(0, |previous| previous.at.0);
        let at = UnixMillis(unix_millis().0.max(previous + 1));
        self.merge(Announcement { destination, is_complete, at });
    }

    /// Learns what a peer has sent.
    pub(crate) fn receive(&self, body: &[u8]) {
        for heard in serde_json::from_slice::<Vec<Announcement>>(body).unwrap_or_default() {
            self.merge(heard);
        }
    }

    pub(crate) async fn send(&self, peers: &PeerLinks, to: &NodeId) {
        let body = serde_json::to_vec(&self.all()).unwrap_or_default().into();
        peers.call(to, PeerCall::AnnounceMoves, body, SEND_TIMEOUT).await;
    }

    pub(crate) async fn broadcast(&self, peers: &PeerLinks) {
        join_all(peers.connected().iter().map(|peer| self.send(peers, &peer.node_id))).await;
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.all().is_empty()
    }

    fn merge(&self, heard: Announcement) {
        let is_later = |known: &Announcement| {
            if heard.is_complete { heard.destination.number > known.destination.number } else { heard.at > known.at }
        };

        let mut slot = if heard.is_complete { self.complete.lock() } else { self.pending.lock() };
        if slot.as_ref().is_none_or(is_later) {
            *slot = Some(heard);
        }
    }

    /// What a peer should know.
    fn all(&self) -> Vec<Announcement> {
        let mut all = Vec::from_iter(self.pending.lock().clone());
        all.extend(self.complete.lock().clone());
        all.retain(|announcement| unix_millis().0 - announcement.at.0 < TTL.as_millis() as i64);
        all
    }

    pub(crate) fn complete(&self) -> Option<Destination> {
        self.complete.lock().as_ref().map(|announcement| announcement.destination.clone())
    }
}

impl Registry {
    /// The announced move, until the cluster has begun it or another.
    pub(crate) fn pending_move(&self) -> Option<Destination> {
        let moves = Destination::moves(self.store.guard.destination().as_ref());
        let mut announced = self.moves.all().into_iter().filter(|announcement| !announcement.is_complete);
        announced.next().map(|pending| pending.destination).filter(|destination| destination.number > moves)
    }
}
