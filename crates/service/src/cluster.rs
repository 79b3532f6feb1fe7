//! etcdserverpb.Cluster. Headers of member calls have no revision.
//!
//! Nodes in etcd mode are added, promoted, updated and removed as in etcd. Other nodes join, vote and advertise their
//! addresses by themselves, so for them MemberAdd, MemberUpdate and MemberPromote change nothing.

use crate::Service;
use crate::auth::certificate::require_operator;
use crate::body::Body;
use crate::context::RequestContext;
use crate::deadline::until;
use crate::errors::{status, timed_out};
use crate::rpc::Rpc;
use crate::status::{Code, Status};
use netsy_api::etcdserverpb::{
    Member, MemberAddRequest, MemberAddResponse, MemberListRequest, MemberListResponse, MemberPromoteRequest,
    MemberPromoteResponse, MemberRemoveRequest, MemberRemoveResponse, MemberUpdateRequest, MemberUpdateResponse,
};
use netsy_api::ids::NodeId;
use netsy_node::MemberInfo;
use netsy_node::membership::MemberError;

/// MemberList.
pub(crate) async fn member_list(
    service: &Service,
    cx: &RequestContext,
    request: MemberListRequest,
) -> Result<Body, Status> {
    let members = if request.linearizable {
        until(cx.deadline, timed_out, service.node.read_index()).await?.map_err(status)?;
        until(cx.deadline, timed_out, service.node.members_linearizable()).await?.map_err(|error| {
            let remedy = "a serializable request returns this member's cached list";
            Status::new(Code::Unavailable, format!("netsy: cannot read the member list ({error}): {remedy}"))
        })?
    } else {
        until(cx.deadline, timed_out, service.node.members()).await?
    };
    let members = members.into_iter().map(encoded).collect();
    Ok(Body::of(&MemberListResponse { header: Some(service.header_without_revision()), members }))
}

async fn members(service: &Service) -> Vec<Member> {
    service.node.members().await.into_iter().map(encoded).collect()
}

fn encoded(member: MemberInfo) -> Member {
    Member {
        id: member.id,
        name: member.name,
        peer_ur_ls: member.peer_urls,
        client_ur_ls: member.client_urls,
        is_learner: member.learner,
    }
}

/// The node id of a member that runs in etcd mode.
fn etcd_member(service: &Service, member: &MemberInfo) -> Option<NodeId> {
    service.node.node_of_member(member.id).filter(|node_id| service.node.is_etcd_member(node_id))
}

/// Makes a membership change, and returns its result and the members after it.
async fn change<T>(
    service: &Service,
    cx: &RequestContext,
    rpc: Rpc,
    change: impl Future<Output = Result<T, MemberError>>,
) -> Result<(T, Vec<Member>), Status> {
    require_operator(rpc, cx.connection.certificate.as_ref(), service.plain_clients_operate)?;
    // A deposed Primary must not change anything.
    until(cx.deadline, timed_out, service.node.read_index()).await?.map_err(status)?;
    let changed = until(cx.deadline, timed_out, change).await?.map_err(|error| {
        let code = match error {
            MemberError::NotFound => Code::NotFound,
            MemberError::InvalidUrls => Code::InvalidArgument,
            MemberError::Unhealthy | MemberError::Bucket(_) | MemberError::VoteStays(_) => Code::Unavailable,
            _ => Code::FailedPrecondition,
        };
        Status::new(code, error.to_string())
    })?;
    Ok((changed, members(service).await))
}

async fn find(service: &Service, cx: &RequestContext, id: u64) -> Result<MemberInfo, Status> {
    let member = until(cx.deadline, timed_out, service.node.member(id)).await?;
    member.ok_or_else(not_found)
}

fn not_found() -> Status {
    Status::new(Code::NotFound, "etcdserver: member not found")
}

/// MemberRemove: on the Primary. Outside etcd mode, a running node leaves by being stopped.
pub(crate) async fn member_remove(
    service: &Service,
    cx: &RequestContext,
    request: MemberRemoveRequest,
) -> Result<Body, Status> {
    let member = find(service, cx, request.id).await?;
    let name = etcd_member(service, &member).map_or(member.name, |node_id| node_id.to_string());
    remove(service, cx, name).await?;
    let members = members(service).await;
    Ok(Body::of(&MemberRemoveResponse { header: Some(service.header_without_revision()), members }))
}

/// Removes a node from the cluster. The error says why it stays.
pub(crate) async fn remove(service: &Service, cx: &RequestContext, name: String) -> Result<(), Status> {
    let name = service.node.lost_member_named(&name).map_or(name, |node_id| node_id.to_string());
    let name = NodeId::new(name).map_err(|e| Status::new(Code::InvalidArgument, format!("netsy: {e}")))?;
    if service.node.is_etcd_member(&name) {
        return change(
            service,
            cx,
            Rpc::MemberRemove,
            service.node.remove_member(&name, service.strict_reconfig_check),
        )
        .await
        .map(drop);
    }
    let removed = until(cx.deadline, timed_out, service.node.remove_node(name)).await?;
    removed.map_err(|why| Status::new(Code::FailedPrecondition, format!("netsy: {why}")))
}

/// MemberPromote: on the Primary.
pub(crate) async fn member_promote(
    service: &Service,
    cx: &RequestContext,
    request: MemberPromoteRequest,
) -> Result<Body, Status> {
    let member = find(service, cx, request.id).await?;
    if let Some(node_id) = etcd_member(service, &member) {
        let ((), members) = change(service, cx, Rpc::MemberPromote, service.node.promote_member(&node_id)).await?;
        return Ok(Body::of(&MemberPromoteResponse { header: Some(service.header_without_revision()), members }));
    }
    let text = if member.learner {
        "etcdserver: can only promote a learner member which is in sync with leader"
    } else {
        "etcdserver: can only promote a learner member"
    };
    Err(Status::new(Code::FailedPrecondition, text))
}

/// MemberUpdate: on the Primary. Outside etcd mode, only the URLs that the node already advertises are accepted.
pub(crate) async fn member_update(
    service: &Service,
    cx: &RequestContext,
    request: MemberUpdateRequest,
) -> Result<Body, Status> {
    let member = find(service, cx, request.id).await?;
    if let Some(node_id) = etcd_member(service, &member) {
        let update = service.node.update_member(&node_id, &request.peer_ur_ls);
        // `change` first checks the client's certificate and confirms leadership.
        let ((), members) = change(service, cx, Rpc::MemberUpdate, update).await?;
        return Ok(Body::of(&MemberUpdateResponse { header: Some(service.header_without_revision()), members }));
    }

    let members = until(cx.deadline, timed_out, members(service)).await?;
    let wanted = &request.peer_ur_ls;
    let advertised = &member.peer_urls;
    if members.iter().any(|other| other.id != request.id && other.peer_ur_ls.iter().any(|url| wanted.contains(url))) {
        return Err(Status::new(Code::FailedPrecondition, "etcdserver: Peer URLs already exists"));
    }
    if !wanted.iter().all(|url| advertised.contains(url)) || !advertised.iter().all(|url| wanted.contains(url)) {
        return Err(Status::new(
            Code::FailedPrecondition,
            format!(
                "netsy: MemberUpdate: {} advertises its own addresses, currently {}: set NETSY_ADVERTISE_PEER (and \
                 NETSY_ADVERTISE_CLIENT) and restart it",
                member.name,
                advertised.join(", ")
            ),
        ));
    }

    Ok(Body::of(&MemberUpdateResponse { header: Some(service.header_without_revision()), members }))
}

/// MemberAdd: on the Primary.
pub(crate) async fn member_add(
    service: &Service,
    cx: &RequestContext,
    request: MemberAddRequest,
) -> Result<Body, Status> {
    if !service.node.has_membership() {
        let remedy = "a node joins by itself: start it with the cluster's configuration (netsy server)";
        return Err(Status::unimplemented(format!("netsy: MemberAdd: {remedy}")));
    }
    let add = service.node.add_member(&request.peer_ur_ls, request.is_learner, service.strict_reconfig_check);
    let (id, members) = change(service, cx, Rpc::MemberAdd, add).await?;
    let member = Member { id, peer_ur_ls: request.peer_ur_ls, is_learner: request.is_learner, ..Member::default() };
    let header = Some(service.header_without_revision());
    Ok(Body::of(&MemberAddResponse { header, member: Some(member), members }))
}
