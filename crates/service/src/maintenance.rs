//! etcdserverpb.Maintenance: status, alarms, defragmentation, hashes.

use crate::Service;
use crate::body::Body;
use crate::context::RequestContext;
use crate::deadline::until;
use crate::errors::{no_leader, status, timed_out, wrong_outcome};
use crate::kv::write;
use crate::metrics::RequestType;
use crate::status::{Code, Status};
use crate::versions;
use netsy_api::etcdserverpb::alarm_request::AlarmAction;
use netsy_api::etcdserverpb::downgrade_request::DowngradeAction;
use netsy_api::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmResponse, AlarmType, DefragmentRequest, DefragmentResponse, DowngradeInfo,
    DowngradeRequest, HashKvRequest, HashKvResponse, HashRequest, HashResponse, MoveLeaderRequest, MoveLeaderResponse,
    StatusRequest, StatusResponse,
};
use netsy_api::ids::Revision;
use netsy_api::log::AlarmKind;
use netsy_mvcc::{Outcome, WriteRequest};

/// Status. It is served locally, regardless of the other nodes.
pub(crate) async fn node_status(service: &Service, _: &RequestContext, _: StatusRequest) -> Result<Body, Status> {
    let status = service.node.status();
    let mut errors: Vec<String> = Vec::new();
    if status.leader_member_id == 0 {
        errors.push(no_leader().message.into_owned());
    }
    errors.extend(status.quorum_lost);
    errors.extend(status.alarms.iter().map(|(member, kind)| format!("memberID:{member} alarm:{}", alarm_name(*kind))));

    Ok(Body::of(&StatusResponse {
        header: Some(service.header()),
        version: versions::of(&service.node).server.to_owned(),
        db_size: status.db_size as i64,
        leader: status.leader_member_id,
        // etcd's index includes one entry for each election. netsy's terms begin with a seal instead (R4), so add the
        // term.
        raft_index: status.index.0 + status.term.0,
        raft_term: status.term.0,
        raft_applied_index: status.applied_index.0 + status.term.0,
        errors,
        db_size_in_use: status.db_size_in_use as i64,
        is_learner: service.node.is_listed_as_learner(),
        storage_version: versions::of(&service.node).cluster.to_owned(),
        db_size_quota: status.db_quota as i64,
        // etcd always sets this field.
        downgrade_info: Some(DowngradeInfo::default()),
    }))
}

/// Alarm: list, raise or clear.
pub(crate) async fn alarm(service: &Service, cx: &RequestContext, request: AlarmRequest) -> Result<Body, Status> {
    let kind = AlarmKind::from_wire(request.alarm);
    let changed = match (AlarmAction::try_from(request.action), kind) {
        (Ok(AlarmAction::Get), _) => {
            until(cx.deadline, timed_out, service.node.read_index()).await?.map_err(status)?;
            let wanted = |found: AlarmKind| request.alarm == AlarmType::None as i32 || Some(found) == kind;
            service.node.status().alarms.into_iter().filter(|(_, found)| wanted(*found)).collect()
        }
        (Ok(action), Some(alarm)) => {
            let active = action == AlarmAction::Activate;
            let change = WriteRequest::Alarm { member_id: request.member_id, alarm, active };
            let written = write(service, cx, RequestType::Alarm, change).await?;
            let Outcome::Alarm(changed) = written.outcome else { return Err(wrong_outcome("alarm")) };
            changed
        }
        // As in etcd, an unknown action or alarm changes nothing.
        _ => Vec::new(),
    };
    Ok(Body::of(&AlarmResponse {
        header: Some(service.header()),
        alarms: changed.into_iter().map(|(member_id, kind)| AlarmMember { member_id, alarm: kind as i32 }).collect(),
    }))
}

/// MoveLeader: a leadership transfer. As in etcd, only the Primary accepts it, and the response has no header.
pub(crate) async fn move_leader(
    service: &Service,
    cx: &RequestContext,
    request: MoveLeaderRequest,
) -> Result<Body, Status> {
    let node = &service.node;
    if !node.is_primary() {
        return Err(Status::new(Code::FailedPrecondition, "etcdserver: not leader"));
    }

    if request.target_id != node.identity().member_id() {
        let target = node.member(request.target_id).await.filter(|member| !member.learner);
        let name = target.and_then(|member| node.node_of_member(member.id));
        let Some(name) = name else {
            return Err(Status::new(Code::FailedPrecondition, "etcdserver: bad leader transferee"));
        };

        let late = || Status::new(Code::Unknown, "etcdserver: request timed out, leader transfer took too long");
        let moved = until(cx.deadline, late, node.move_primary(Some(name.clone()))).await?;
        let primary = moved
            .map_err(|why| Status::new(Code::Unavailable, format!("netsy: leadership was not transferred: {why}")))?;
        // Another node was elected. etcd would wait for the target until the timeout, and then return this error.
        if primary != name {
            return Err(late());
        }
    } else {
        // This only keeps leadership here for a while, so its failure does not matter.
        let _ = until(cx.deadline, timed_out, node.move_primary(Some(node.identity().node_id.clone()))).await;
    }

    Ok(Body::of(&MoveLeaderResponse { header: None }))
}

/// Downgrade. The etcd version that netsy reports has no storage format behind it, so there is never a job.
pub(crate) fn downgrade(service: &Service, request: &DowngradeRequest) -> Status {
    if request.action == DowngradeAction::Cancel as i32 {
        return Status::new(Code::FailedPrecondition, "etcdserver: no inflight downgrade job");
    }
    let minor = |version: &str| {
        let mut numbers = version.split('.').map(|number| number.parse::<u32>().ok());
        Some((numbers.next()??, numbers.next()??))
    };
    let previous = minor(versions::of(&service.node).cluster).map(|(major, minor)| (major, minor - 1));
    match minor(&request.version) {
        None => Status::new(Code::InvalidArgument, "etcdserver: wrong downgrade target version format"),
        target if target != previous => {
            Status::new(Code::InvalidArgument, "etcdserver: invalid downgrade target version")
        }
        _ => Status::new(
            Code::FailedPrecondition,
            "netsy: Downgrade does not apply, because netsy stores no data in etcd's formats: to keep a rollback to an \
             older netsy possible, set NETSY_FEATURE_LEVEL_MAX",
        ),
    }
}

/// Defragment. As in etcd, the response has no header. Unlike in etcd, the node keeps serving reads.
pub(crate) async fn defragment(service: &Service, _: &RequestContext, _: DefragmentRequest) -> Result<Body, Status> {
    service.node.defragment().await.map_err(status)?;
    Ok(Body::of(&DefragmentResponse { header: None }))
}

/// Hash.
pub(crate) async fn hash(service: &Service, _: &RequestContext, _: HashRequest) -> Result<Body, Status> {
    let hash = service.node.hash().await.map_err(status)?;
    Ok(Body::of(&HashResponse { header: Some(service.header()), hash }))
}

/// HashKV.
pub(crate) async fn hash_kv(service: &Service, _: &RequestContext, request: HashKvRequest) -> Result<Body, Status> {
    let found = service.node.hash_kv(Revision(request.revision)).await.map_err(status)?;
    Ok(Body::of(&HashKvResponse {
        header: Some(service.header()),
        hash: found.hash,
        compact_revision: found.compact_revision.0,
        hash_revision: found.hash_revision.0,
    }))
}

/// The alarm's name on the wire.
pub fn alarm_name(kind: AlarmKind) -> &'static str {
    kind.name()
}
