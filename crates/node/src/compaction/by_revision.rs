//! etcd's `--auto-compaction-mode=revision`: compacts all but the newest revisions, whatever the watches need.

use crate::apply::AppliedState;
use crate::driver::Driver;
use crate::propose::Proposer;
use netsy_api::ids::{NodeId, Revision};
use netsy_mvcc::WriteRequest;
use std::sync::Arc;
use std::time::Duration;

/// etcd's period.
const INTERVAL: Duration = Duration::from_secs(300);

pub(crate) struct RevisionCompactor {
    pub(crate) state: Arc<AppliedState>,
    pub(crate) driver: Arc<Driver>,
    pub(crate) proposer: Arc<Proposer>,
    pub(crate) node_id: NodeId,
    pub(crate) revisions_kept: i64,
}

impl RevisionCompactor {
    pub(crate) async fn run(self) {
        loop {
            tokio::time::sleep(INTERVAL).await;
            self.state.store.writer_passed().await;
            let revision = Revision(self.state.revision().0 - self.revisions_kept);
            if self.driver.role().leader().as_ref() == Some(&self.node_id)
                && revision > self.state.compact_revision().max(Revision(0))
                && let Err(error) = self.proposer.submit(WriteRequest::Compact { revision }).await
            {
                tracing::debug!(%error, %revision, "automatic compaction failed; retrying at the next interval");
            }
        }
    }
}
