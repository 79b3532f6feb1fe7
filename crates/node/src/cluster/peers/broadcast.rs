//! A request that every node must accept before the Primary makes a change.

use crate::cluster::Registry;
use crate::cluster::peers::PeerLinks;
use crate::cluster::peers::call::PeerCall;
use crate::error::ChangeError;
use bytes::Bytes;
use futures::future::{join, join_all};
use netsy_api::ids::NodeId;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::Instant;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(6);
const CONNECT_WAIT: Duration = Duration::from_secs(3);
const CONNECT_PAUSE: Duration = Duration::from_millis(100);

/// Sends `request` to every other voter and connected peer, while `own_check` looks for a problem on this node. A response
/// that is not empty describes a problem. The error names each node that has a problem.
pub(crate) async fn call_everywhere(
    registry: &Registry,
    peers: &PeerLinks,
    call: PeerCall,
    request: Bytes,
    own_check: impl Future<Output = Option<String>>,
) -> Result<(), ChangeError> {
    let voters = registry.manifest().map(|manifest| manifest.voters.clone()).unwrap_or_default();
    let connected = peers.connected().into_iter().map(|remote| remote.node_id.clone());
    let mut nodes: BTreeSet<_> = voters.into_iter().map(|voter| voter.node_id).collect();
    nodes.extend(connected);
    nodes.remove(&registry.me.node_id);

    let calls = nodes.into_iter().map(|node| problem_of(peers, node, call, request.clone()));
    let (own_problem, peer_problems) = join(own_check, join_all(calls)).await;

    let mut problems = Vec::new();
    if let Some(problem) = own_problem {
        problems.push(format!("node {}: {problem}", registry.me.node_id));
    }
    problems.extend(peer_problems.into_iter().flatten());
    if problems.is_empty() { Ok(()) } else { Err(ChangeError::Nodes(problems)) }
}

/// Sends `request` to `node`, and returns its problem, or `None` for the empty response that means success.
///
/// A request without a response is retried briefly, because a peer that has just restarted may follow this node before this
/// node has dialed the peer.
async fn problem_of(peers: &PeerLinks, node: NodeId, call: PeerCall, request: Bytes) -> Option<String> {
    let give_up_at = Instant::now() + CONNECT_WAIT;
    loop {
        match peers.call(&node, call, request.clone(), REQUEST_TIMEOUT).await {
            None if Instant::now() < give_up_at => tokio::time::sleep(CONNECT_PAUSE).await,
            None => return Some(format!("node {node} does not respond: start it or remove it")),
            Some(problem) if problem.is_empty() => return None,
            Some(problem) => return Some(format!("node {node}: {}", String::from_utf8_lossy(&problem))),
        }
    }
}
