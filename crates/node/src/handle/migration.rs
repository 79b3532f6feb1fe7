//! What a migration from a running etcd needs of the node. `netsy-service` runs it.

use crate::cluster::peers::broadcast::call_everywhere;
use crate::cluster::peers::call::PeerCall;
use crate::error::{ChangeError, NodeError};
use crate::handle::Node;
use crate::read::budget::Reservation;
use crate::write::proposal::{Change, Proposal};
use bytes::Bytes;
use netsy_api::ids::{LeaseId, Term};
use netsy_api::record::Migration;
use netsy_mvcc::WriteRequest;
use netsy_mvcc::auth::{AuthError, Caller};
use netsy_mvcc::mirror::Step;
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::sync::watch;

impl Node {
    /// A peer request that [`Forwarded`](crate::Forwarded) receives on replicas too. The response is empty if the node
    /// can use etcd, and otherwise says why not.
    pub const CHECK_ETCD_PATH: &str = PeerCall::CheckEtcd.path();

    /// Whether etcd orders the writes, according to the applied state.
    pub fn is_migrating(&self) -> bool {
        self.components.state.store.records().is_migrating()
    }

    /// A read during which this number changes may have seen an incomplete copy.
    pub fn migration_copies(&self) -> u32 {
        self.components.state.store.records().copies()
    }

    /// The applied migration record.
    pub fn migration(&self) -> Option<Arc<Migration>> {
        self.components.state.store.records().migration()
    }

    pub fn watch_migration(&self) -> watch::Receiver<Option<Arc<Migration>>> {
        self.components.state.store.records().watch_migration()
    }

    /// The term that this node leads, and a future that resolves at its end.
    pub fn leadership(&self) -> Option<(Term, impl Future<Output = ()> + use<>)> {
        self.components.driver.role().primary().map(|primary| (primary.term, async move { primary.ended().await }))
    }

    /// Appends the entries of `steps` with no other entry between them, if this node still leads `term`, and waits for
    /// their commit. After an error, the steps before the failed one may still commit.
    pub async fn mirror(&self, term: Term, steps: Vec<Step>) -> Result<(), ChangeError> {
        match self
            .components
            .proposer
            .propose(Proposal::new(Caller::Node, Change::Mirror(term, steps)), &mut Reservation::default())
            .await
        {
            Ok(_) => Ok(()),
            Err(NodeError::Database(why)) => Err(ChangeError::Declined(why)),
            Err(error) => Err(error.into()),
        }
    }

    /// Checks a write's permissions without evaluating it.
    pub fn authorize_write(&self, caller: &Caller, request: &WriteRequest) -> Result<(), AuthError> {
        self.components.state.store.read().authorize(caller, request)
    }

    /// The granted TTL of each applied lease, in seconds.
    pub fn granted_ttls(&self) -> BTreeMap<LeaseId, i64> {
        let store = self.components.state.store.read();
        store.leases().into_iter().filter_map(|id| Some((id, store.lease(id, 0)?.granted_seconds))).collect()
    }

    /// Sends [`CHECK_ETCD_PATH`](Self::CHECK_ETCD_PATH) to the other nodes. The error names each that has a problem.
    pub async fn check_etcd_on_peers(&self, request: Bytes) -> Result<(), ChangeError> {
        call_everywhere(&self.components.registry, &self.components.peers, PeerCall::CheckEtcd, request, async { None })
            .await
    }
}
