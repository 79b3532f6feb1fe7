//! What `follow` checks before it changes anything.

use super::connection::{Failure, Member};
use super::error::{MigrationError, refuse};
use super::etcd::Etcd;
use crate::rpc::Rpc;
use bytes::Bytes;
use futures::TryFutureExt;
use futures::future::try_join_all;
use netsy_api::etcdserverpb::{
    AuthRoleListRequest, AuthRoleListResponse, MemberListRequest, MemberListResponse, StatusRequest, StatusResponse,
};
use netsy_api::record::Migration;
use netsy_node::Node;
use prost::Message;
use std::collections::BTreeSet;
use std::sync::Arc;

/// Those whose CORRUPT alarm is known to stop every write.
const VERSIONS: [&str; 4] = ["3.4.", "3.5.", "3.6.", "3.7."];

pub(super) async fn cluster_id(node: &Node, url: &str) -> Result<u64, MigrationError> {
    let identify = async { Ok(Member::connect(url, Arc::default()).await?.probe(0, true).await?.cluster_id) };
    let id = identify.await.map_err(|failure: Failure| failure.at(url))?;
    if id == node.identity().cluster_id {
        return refuse(format!("{url} is this netsy cluster: name etcd in --from, and netsy in --endpoints"));
    }
    Ok(id)
}

/// Any node may become Primary, so each checks for itself.
pub(super) async fn check_everywhere(node: &Node, migration: &Migration) -> Result<(), MigrationError> {
    let on_peers = node.check_etcd_on_peers(migration.encode_to_vec().into());
    tokio::try_join!(check(node, migration), on_peers.err_into::<MigrationError>()).map(drop)
}

/// Responds to [`Node::CHECK_ETCD_PATH`].
pub(crate) async fn serve_peer(node: &Node, request: Bytes) -> Bytes {
    let checked = async { check(node, &Migration::decode(request).or_else(|error| refuse(error.to_string()))?).await };
    checked.await.err().map(|error| error.to_string()).unwrap_or_default().into()
}

async fn check(node: &Node, migration: &Migration) -> Result<(), MigrationError> {
    let etcd = Etcd::new(node.clone(), migration);
    let members = try_join_all(migration.endpoints.iter().map(|url| etcd.connect(url))).await?;
    let mut named = BTreeSet::new();
    for member in &members {
        let status: StatusResponse = member.call(Rpc::Status, StatusRequest {}).await?;
        if !VERSIONS.iter().any(|version| status.version.starts_with(version)) {
            return refuse(format!(
                "{} runs etcd {:?}: use 3.4 to 3.7, or `netsy restore`",
                member.url, status.version
            ));
        }
        check_quota(node, "etcd", status.db_size_in_use.unsigned_abs())?;
        named.insert(status.header.unwrap_or_default().member_id);
    }
    let Some(member) = members.first() else { return refuse("no URL of etcd is given") };
    // Needs the root role, like snapshots and alarms.
    member.call::<AuthRoleListResponse>(Rpc::RoleList, AuthRoleListRequest {}).await?;
    member.check_alarms(migration).await?;
    check_all_named(member, &named).await.or_else(|why| refuse(format!("{why}: add it to --from")))
}

pub(super) fn check_quota(node: &Node, what: &str, bytes: u64) -> Result<(), MigrationError> {
    let quota = node.config().db_bytes_max;
    if bytes >= quota {
        return refuse(format!(
            "{what} holds {bytes} bytes, and netsy's quota is {quota}: raise limits.db_bytes_max or --quota-backend-bytes"
        ));
    }
    Ok(())
}

/// A learner need not be named, because it serves only serializable reads.
pub(super) async fn check_all_named(member: &Member, named: &BTreeSet<u64>) -> Result<(), MigrationError> {
    let list: MemberListResponse = member.call(Rpc::MemberList, MemberListRequest::default()).await?;
    match list.members.iter().find(|member| !member.is_learner && !named.contains(&member.id)) {
        Some(missing) => refuse(format!("no URL leads to etcd's member {:?}", missing.name)),
        None => Ok(()),
    }
}
