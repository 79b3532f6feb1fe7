//! Keeps the copy's leases equal to etcd's. etcd serves all lease requests, so they need be exact only at the cutover.

use super::connection::{Failure, Member};
use super::follower::Follower;
use crate::rpc::Rpc;
use futures::{StreamExt, TryStreamExt, stream};
use netsy_api::etcdserverpb::{
    LeaseLeasesRequest, LeaseLeasesResponse, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
};
use netsy_api::ids::LeaseId;
use netsy_mvcc::mirror::UNKNOWN_TTL_SECONDS;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::Instant;

const CONCURRENT_REQUESTS_MAX: usize = 32;
/// Longer than etcd lets a grant wait.
const GRANT_TIME_MAX: Duration = Duration::from_secs(15);

/// The TTLs that leases may have. A list of IDs does not show that one was revoked and granted again with another TTL.
#[derive(Default)]
pub(super) struct RecentGrants(Mutex<BTreeMap<(LeaseId, i64), Instant>>);

impl RecentGrants {
    pub(super) fn record(&self, id: LeaseId, ttl_seconds: i64) {
        self.0.lock().insert((id, ttl_seconds), Instant::now());
    }

    fn contradicts(&self, id: LeaseId, ttl_seconds: i64) -> bool {
        self.0.lock().range((id, i64::MIN)..=(id, i64::MAX)).any(|((_, noted), _)| *noted != ttl_seconds)
    }
}

pub(super) struct LeaseChanges {
    pub(super) granted: BTreeMap<LeaseId, i64>,
    pub(super) ended: BTreeSet<LeaseId>,
    /// False if etcd listed a lease and then did not know it.
    pub(super) is_complete: bool,
}

impl Follower<'_> {
    /// The list is local to `member`, so make a linearizable read there first.
    pub(super) async fn lease_changes(&self, member: &Member) -> Result<LeaseChanges, Failure> {
        let began = Instant::now();
        let mut own = self.node.granted_ttls();
        let recent = &self.shared.grants;
        let listed: LeaseLeasesResponse = member.call(Rpc::LeaseLeases, LeaseLeasesRequest {}).await?;
        let mut unknown: Vec<_> = listed.leases.iter().map(|lease| LeaseId(lease.id)).collect();
        unknown
            .retain(|id| own.remove(id).is_none_or(|ttl| ttl == UNKNOWN_TTL_SECONDS || recent.contradicts(*id, ttl)));
        let requested = unknown.len();
        let fetches = stream::iter(unknown).map(|id| granted_ttl(member, id)).buffer_unordered(CONCURRENT_REQUESTS_MAX);
        let mut granted: BTreeMap<_, _> = fetches.try_collect().await?;
        granted.retain(|_, ttl| *ttl > 0);
        recent.0.lock().retain(|_, noted| *noted + GRANT_TIME_MAX > began);
        Ok(LeaseChanges { is_complete: granted.len() == requested, granted, ended: own.into_keys().collect() })
    }
}

/// 0 for an unknown lease.
async fn granted_ttl(member: &Member, id: LeaseId) -> Result<(LeaseId, i64), Failure> {
    let request = LeaseTimeToLiveRequest { id: id.0, keys: false };
    Ok((id, member.call::<LeaseTimeToLiveResponse>(Rpc::LeaseTimeToLive, request).await?.granted_ttl))
}
