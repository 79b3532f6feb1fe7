//! Warns of peers whose wall clocks differ from this node's. Entries carry the Primary's time, and restores by time rely on it.

use crate::cluster::peers::PeerLinks;
use crate::cluster::peers::call::PeerCall;
use crate::host::clock::unix_millis;
use crate::telemetry::conditions::Occurrence;
use bytes::Bytes;
use netsy_api::ids::NodeId;
use netsy_peer::ForwardReply;
use std::time::Duration;

/// etcd's threshold.
const SKEW_MS_MAX: u64 = 1_000;
const TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) fn serve() -> ForwardReply {
    ForwardReply::Answer(Bytes::copy_from_slice(&unix_millis().0.to_be_bytes()))
}

/// Warns of each connected peer whose clock is too far ahead of this node's, or behind it.
pub(crate) async fn check(peers: &PeerLinks) -> Vec<Occurrence> {
    let mut occurrences = Vec::new();
    for remote in peers.connected() {
        let Some(ahead_ms) = measure(peers, &remote.node_id).await else { continue };
        if ahead_ms.unsigned_abs() > SKEW_MS_MAX {
            tracing::warn!(
                event = "clock_skew",
                peer = %remote.node_id,
                ahead_ms,
                "a peer's clock differs from this node's by more than a second; synchronize the clocks"
            );
            occurrences.push(occurrence(&remote.node_id, ahead_ms));
        }
    }
    occurrences
}

fn occurrence(peer: &NodeId, ahead_ms: i64) -> Occurrence {
    let direction = if ahead_ms > 0 { "ahead of" } else { "behind" };
    let message = format!("the clock of {peer} is {} ms {direction} this node's", ahead_ms.unsigned_abs());
    Occurrence::new(peer.as_str(), message)
}

/// By how many milliseconds the peer's clock is ahead. `None` if the peer is unreachable.
async fn measure(peers: &PeerLinks, peer: &NodeId) -> Option<i64> {
    let sent = unix_millis().0;
    let response = peers.call(peer, PeerCall::Clock, Bytes::new(), TIMEOUT).await?;
    let theirs = i64::from_be_bytes(response.as_ref().try_into().ok()?);
    let received = unix_millis().0;
    Some(least_skew(sent, theirs, received))
}

/// The smallest offset that explains the peer's reading, so that a slow response is not taken for skew.
fn least_skew(sent: i64, theirs: i64, received: i64) -> i64 {
    // This node's clock may have been set back during the request.
    let earliest = sent.min(received);
    let latest = sent.max(received);
    theirs.saturating_sub(theirs.clamp(earliest, latest))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latency_is_not_skew() {
        assert_eq!(
            [9_000, 10_000, 11_900, 15_000].map(|theirs| least_skew(10_000, theirs, 12_000)),
            [-1_000, 0, 0, 3_000]
        );
    }
}
