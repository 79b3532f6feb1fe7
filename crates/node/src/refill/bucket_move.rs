//! How a move to another bucket is announced, and how the Primary makes it once a voter has reached the claim (R31).

use crate::cluster::manifest::authority::Authority;
use crate::cluster::peers::call::PeerCall;
use crate::driver::requests::OperatorRequest;
use crate::error::ChangeError;
use crate::handle::Node;
use netsy_api::destination::Destination;
use netsy_api::ids::{ClusterIdentity, NodeId, Nonce};
use netsy_peer::ForwardReply;
use netsy_protocol::quorum::Voter;
use std::time::Duration;

/// How long the Primary waits for its last upload to the old bucket. That store may be dead.
const OLD_BUCKET_WAIT: Duration = Duration::from_secs(2);
/// How long a voter waits for the move that it has requested, before it asks again.
const MOVE_TIMEOUT: Duration = Duration::from_secs(6);

const ALTERNATIVE: &str = "or stop the cluster and copy the bucket (\"Move a cluster\" in docs/backup.md)";

/// What the command that moves a cluster needs to know.
#[derive(Clone, Debug)]
pub struct MoveView {
    pub cluster_id: String,
    pub cluster_uid: Option<ClusterIdentity>,
    /// This node's bucket.
    pub store: String,
    /// The claim of the latest move.
    pub claim: Option<Nonce>,
    pub voters: Vec<NodeId>,
    /// How many voters can be down while the others elect and commit.
    pub spare_voters: usize,
    /// The number for a new claim.
    pub next_number: u64,
}

impl Node {
    /// Fails unless the cluster can serve without a bucket until its members have restarted.
    pub fn check_move(&self) -> Result<(), ChangeError> {
        let why = match self.components.registry.store.authority() {
            Authority::Disks => return Ok(()),
            Authority::Bucket => {
                "this cluster elects through its bucket: first run `netsy cluster set --elections voters`,"
            }
            Authority::Suspended | Authority::Stopped => {
                "this cluster commits through its bucket, because quorum is 0 or it has fewer voters than copies_min: \
                 first change that with `netsy cluster set`,"
            }
        };
        Err(ChangeError::Declined(format!("{why} {ALTERNATIVE}")))
    }

    /// Tells the members that an operator has claimed `destination`. The cluster keeps its bucket until a voter has reached
    /// that claim by its own settings.
    pub async fn announce_move(&self, destination: Destination) -> Result<(), ChangeError> {
        self.check_move()?;
        self.announce_claim(destination).await;
        Ok(())
    }

    async fn announce_claim(&self, destination: Destination) {
        self.components.registry.moves.make(destination, false);
        self.components.registry.moves.broadcast(&self.components.peers).await;
    }

    /// Asks the Primary to move the cluster to the claim that this node has found in its own bucket.
    pub(super) async fn request_move(&self, destination: Destination) -> Result<(), ChangeError> {
        let node = &self.components;
        // The members may have forgotten the announcement, which makes them keep their votes.
        if node.registry.pending_move().is_none() {
            self.announce_claim(destination.clone()).await;
        }

        let declined = |why: &str| ChangeError::Declined(why.to_owned());
        let primary = node.driver.role().leader().ok_or_else(|| declined("the cluster has no Primary"))?;
        if primary == node.registry.me.node_id {
            let moved = tokio::time::timeout(MOVE_TIMEOUT, self.move_for(node.registry.me.voter(), destination)).await;
            return moved.map_err(|_| declined("too few voters have stored the move"))?;
        }

        let body = serde_json::to_vec(&destination).unwrap_or_default().into();
        match node.peers.call(&primary, PeerCall::ReachedClaim, body, MOVE_TIMEOUT).await {
            Some(problem) if problem.is_empty() => Ok(()),
            Some(problem) => Err(declined(&String::from_utf8_lossy(&problem))),
            None => Err(declined("the Primary has not confirmed the move")),
        }
    }

    pub(crate) async fn serve_reached_claim(&self, from: Voter, body: &[u8]) -> ForwardReply {
        let outcome = match serde_json::from_slice(body) {
            Ok(destination) => self.move_for(from, destination).await.map_err(|error| error.to_string()),
            Err(error) => Err(error.to_string()),
        };
        ForwardReply::Answer(outcome.err().unwrap_or_default().into())
    }

    /// On the Primary, moves the cluster to the claim that `member` has reached. Returns once no node can elect through the
    /// old bucket any more. After an error, the move may still take effect.
    async fn move_for(&self, member: Voter, destination: Destination) -> Result<(), ChangeError> {
        self.check_move()?;
        let driver = &self.components.driver;
        // Only a voter can take over and fill the bucket. Until one can, the uploads continue.
        if !driver.is_delegated_voter(&member) {
            let why = format!("{} has no vote that counts without the bucket: restart a voter next", member.node_id);
            return Err(ChangeError::Declined(why));
        }

        let uses_bucket = self.components.registry.store.guard.mismatch().is_none();
        if uses_bucket {
            // Whatever is not uploaded by then reaches the new bucket.
            let _ = tokio::time::timeout(OLD_BUCKET_WAIT, driver.wait_uploaded(driver.committed())).await;
        }

        let claim = destination.claim;
        let outcome = || match self.components.registry.moves.complete() {
            Some(completed) if completed.claim == claim => Some(Ok(())),
            _ if self.is_primary() => None,
            _ => Some(Err(ChangeError::Deposed)),
        };
        driver.operate(OperatorRequest::MoveBucket(destination), outcome).await?
    }

    pub fn move_view(&self) -> MoveView {
        let registry = &self.components.registry;
        let manifest = registry.manifest();
        let voters = manifest.iter().flat_map(|manifest| &manifest.voters);
        let voters: Vec<_> = voters.map(|voter| voter.node_id.clone()).collect();
        let needed = manifest.map(|manifest| manifest.rule()).and_then(|rule| Some(rule.commit?.max(rule.election)));
        let latest = registry.store.guard.destination();

        MoveView {
            cluster_id: self.components.config.cluster_id.clone(),
            cluster_uid: registry.store.cluster_uid(),
            store: registry.store.location(),
            claim: latest.as_ref().map(|destination| destination.claim),
            spare_voters: needed.map_or(0, |needed| voters.len().saturating_sub(needed)),
            voters,
            next_number: Destination::moves(latest.as_ref()) + 1,
        }
    }
}
