//! Leases.

use crate::error::NodeError;
use crate::handle::Node;
use crate::lease::LeaseInfo;
use crate::write::proposal::Written;
use netsy_api::ids::{LeaseId, Revision, Session, Term};
use netsy_mvcc::KeyList;
use netsy_mvcc::auth::{AuthError, Caller};

impl Node {
    /// Grants a lease. Chooses an id if `id` is 0.
    pub async fn lease_grant(&self, id: LeaseId, ttl_seconds: i64) -> Result<Written, NodeError> {
        self.components.leases.grant(Caller::Node, id, ttl_seconds).await
    }

    /// Like [`Self::lease_grant`], for an authenticated `caller`. The inner error is a refusal.
    pub async fn lease_grant_for(
        &self,
        caller: Caller,
        id: LeaseId,
        ttl_seconds: i64,
    ) -> Result<Result<Written, AuthError>, NodeError> {
        self.components.leases.grant(caller, id, ttl_seconds).await.map(Written::permitted)
    }

    /// The keys that are attached to a lease in the applied state.
    pub fn lease_keys(&self, id: LeaseId) -> KeyList {
        self.components.state.store.read().lease_keys(id)
    }

    /// The keys that are attached to any lease.
    pub fn leased_keys(&self) -> KeyList {
        let leases = self.components.state.store.read().leases();
        let lists: Vec<KeyList> = leases.into_iter().map(|id| self.lease_keys(id)).collect();
        lists.iter().flat_map(KeyList::iter).collect()
    }

    /// All leases, ordered by expiry, earliest first.
    pub async fn leases(&self) -> Result<Vec<LeaseId>, NodeError> {
        Ok(self.components.state.store.read().leases())
    }

    /// Renews a lease. Returns its TTL in seconds, or `None` if it does not exist.
    pub async fn lease_keep_alive(&self, id: LeaseId) -> Result<Option<i64>, NodeError> {
        self.components.leases.keep_alive(id, None).await
    }

    /// Like [`Self::lease_keep_alive`]. `confirmer` is the replica that forwarded the renewal, and the term that it will
    /// compare with its [`confirmed_term`](Self::confirmed_term) before it responds.
    pub async fn lease_keep_alive_with(
        &self,
        id: LeaseId,
        confirmer: Option<(Session, Term)>,
    ) -> Result<Option<i64>, NodeError> {
        self.components.leases.keep_alive(id, confirmer).await
    }

    /// The term of the Primary whose leadership this replica would confirm now (R9).
    pub fn confirmed_term(&self) -> Option<Term> {
        self.components.driver.confirmed_term()
    }

    /// The applied revision for a renewal's response. Unlike [`Self::revision`], it does not wait for a large write.
    pub fn revision_now(&self) -> Revision {
        self.components.state.store.revision()
    }

    /// A lease's remaining time, and its keys if requested.
    pub async fn lease_time_to_live(&self, id: LeaseId, keys: bool) -> Result<Option<LeaseInfo>, NodeError> {
        self.components.leases.time_to_live(id, keys).await
    }
}
