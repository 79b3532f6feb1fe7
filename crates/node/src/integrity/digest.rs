//! The state digest of this node's database, and the peer request for another node's.

use crate::cluster::peers::call::PeerCall;
use crate::host::blocking;
use crate::integrity::Integrity;
use netsy_api::ids::{LogIndex, NodeId, Revision};
use netsy_api::peer::{DigestRequest, DigestResponse, NotRun};
use netsy_localdb::DigestPoint;
use netsy_mvcc::Store;
use netsy_peer::{ForwardReply, ForwardRequest};
use netsy_runtime::low_priority::{throttled, yield_point};
use prost::Message;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// How long a node that lags waits for the requested entry.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);

impl Integrity {
    /// The digest at `point`. `None` if this node has not reached it, may have deleted rows that it needs, or cannot read its database.
    pub(super) async fn local_digest(&self, point: DigestPoint) -> Option<u64> {
        let reached = async {
            self.state.wait_applied(point.index).await?;
            self.local.wait_durable(point.index).await
        };
        tokio::time::timeout(CATCH_UP_TIMEOUT, reached).await.ok()?.ok()?;

        let state = {
            let store = self.state.store.read();
            has_rows_of(&store, point).then(|| store.generation())?
        };
        let digest = self.results.last_scan.share((state, point), self.scan_digest(point)).await;
        if self.state.store.is_replaced(state) { None } else { digest }
    }

    async fn scan_digest(&self, point: DigestPoint) -> Option<u64> {
        let scan = {
            let _no_deletions = self.local.deletions.lock().await;
            let store = self.state.store.read();
            has_rows_of(&store, point).then(|| self.local.readers.begin_stable_scan(store.next_position()))?
        };

        // The scan ends early if this future is dropped.
        let wanted = Arc::new(());
        let still_wanted = Arc::downgrade(&wanted);
        let proceed = move || {
            yield_point();
            still_wanted.strong_count() > 0
        };
        let scanned = blocking(move || throttled(|| scan.state_digest(point, proceed))).await.ok()?;
        scanned.inspect_err(|error| tracing::debug!(%error, "could not compute the state digest")).ok()?
    }

    /// Responds to another node's request.
    pub(crate) async fn serve(&self, request: ForwardRequest) -> ForwardReply {
        let digest = async {
            let DigestRequest { index, revision, compact_revision } = DigestRequest::decode(request.body).ok()?;
            // A node that follows no Primary may hold entries that a recovery has discarded.
            self.driver.role().leader()?;
            let index = LogIndex(index);
            let revision = Revision(revision);
            let compact_revision = Revision(compact_revision);
            self.local_digest(DigestPoint { index, revision, compact_revision }).await
        };
        match digest.await {
            Some(digest) => ForwardReply::Answer(DigestResponse { digest }.encode_to_vec().into()),
            None => ForwardReply::NotRun(NotRun::default()),
        }
    }

    /// The connected nodes, starting with a different one at each call.
    pub(super) fn witnesses(&self) -> Vec<NodeId> {
        let connected = self.peers.connected();
        let mut nodes: Vec<_> = connected.iter().map(|remote| remote.node_id.clone()).collect();
        nodes.sort();
        let first = self.results.next_witness.fetch_add(1, Ordering::Relaxed).checked_rem(nodes.len());
        nodes.rotate_left(first.unwrap_or(0));
        nodes
    }

    /// The digest of node `from` at `point`, if it can provide one.
    pub(super) async fn remote_digest(&self, from: &NodeId, point: DigestPoint) -> Option<u64> {
        let body = DigestRequest {
            index: point.index.0,
            revision: point.revision.0,
            compact_revision: point.compact_revision.0,
        };
        let response = self.peers.call(from, PeerCall::Digest, body.encode_to_vec().into(), REQUEST_TIMEOUT).await?;
        DigestResponse::decode(response).ok().map(|response| response.digest)
    }

    /// The digest of the first node that provides one.
    pub(super) async fn any_remote_digest(&self, point: DigestPoint) -> Option<u64> {
        for witness in self.witnesses() {
            if let Some(digest) = self.remote_digest(&witness, point).await {
                return Some(digest);
            }
        }
        None
    }
}

/// Whether no row that the digest at `point` needs can have been deleted.
fn has_rows_of(store: &Store, point: DigestPoint) -> bool {
    store.compact_revision() <= point.compact_revision && store.has_records_at(point.index)
}
