//! An operator's move of the cluster to another bucket (R31).

use crate::api::Node;
use crate::cluster::authority::Authority;
use crate::cluster::guard::Mismatch;
use crate::cluster::wait_until;
use crate::driver::requests::OperatorRequest;
use crate::error::ChangeError;
use netsy_api::ids::{ClusterIdentity, NodeId, Nonce};
use std::time::Duration;

/// How long the Primary waits for its last upload to the old bucket, and then for its mark there. That store may be dead.
const OLD_BUCKET_WAIT: Duration = Duration::from_secs(2);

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
    /// This node's bucket records that the cluster has left it.
    pub is_old_bucket_marked: bool,
}

impl Node {
    /// Fails unless the cluster can serve without a bucket until its members have restarted.
    pub fn check_move(&self) -> Result<(), ChangeError> {
        let why = match self.0.registry.store.authority() {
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

    /// On the Primary, moves the cluster to the bucket that holds `claim`. Returns once no node can elect through the old
    /// bucket any more. After an error, the move may still take effect.
    pub async fn move_bucket(&self, claim: Nonce, url: String) -> Result<(), ChangeError> {
        self.check_move()?;
        let driver = &self.0.driver;
        let uses_bucket = self.0.registry.store.guard.mismatch().is_none();
        if uses_bucket {
            // Whatever is not uploaded by then reaches the new bucket.
            let _ = tokio::time::timeout(OLD_BUCKET_WAIT, driver.wait_uploaded(driver.committed())).await;
        }

        let outcome = || match driver.completed_move() {
            Some(destination) if destination.claim == claim => Some(Ok(())),
            _ if self.is_primary() => None,
            _ => Some(Err(ChangeError::Deposed)),
        };
        let request = OperatorRequest::MoveBucket { claim, url: url.clone() };
        driver.operate(request, outcome).await??;
        tracing::info!(event = "bucket_move_complete", to = url, "the cluster has left its bucket");

        self.0.registry.store.guard.suspected.notify_one();
        wait_until(OLD_BUCKET_WAIT, || self.is_old_bucket_marked()).await;
        Ok(())
    }

    pub fn move_view(&self) -> MoveView {
        let registry = &self.0.registry;
        let manifest = registry.manifest();
        let voters = manifest.iter().flat_map(|manifest| &manifest.voters);
        let voters: Vec<_> = voters.map(|voter| voter.node_id.clone()).collect();
        let needed = manifest.map(|manifest| manifest.rule()).and_then(|rule| Some(rule.commit?.max(rule.election)));

        MoveView {
            cluster_id: self.0.config.cluster_id.clone(),
            cluster_uid: registry.store.cluster_uid(),
            store: registry.store.location(),
            claim: registry.store.guard.destination().map(|destination| destination.claim),
            spare_voters: needed.map_or(0, |needed| voters.len().saturating_sub(needed)),
            voters,
            is_old_bucket_marked: self.is_old_bucket_marked(),
        }
    }

    fn is_old_bucket_marked(&self) -> bool {
        matches!(self.0.registry.store.guard.mismatch(), Some(Mismatch::Moved { is_marked: true, .. }))
    }
}
