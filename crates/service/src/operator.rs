//! netsy.operator.Operator: the operator API, which complements etcd's.

use crate::body::Body;
use crate::context::RequestContext;
use crate::deadline::until;
use crate::errors::{server_stopped, timed_out};
use crate::status::{Code, Status};
use crate::{Service, cluster as members};
use netsy_api::destination::Destination;
use netsy_api::ids::NodeId;
use netsy_api::operator as wire;
use netsy_node::Elections;
use std::fmt::Display;

/// Every row of the response repeats the prefix.
const USAGE_PREFIX_BYTES_MAX: usize = 1_024;

/// The cluster as this node sees it.
pub(crate) async fn cluster(service: &Service, cx: &RequestContext, _: wire::ClusterRequest) -> Result<Body, Status> {
    view(service, cx).await
}

async fn view(service: &Service, cx: &RequestContext) -> Result<Body, Status> {
    let seen = until(cx.deadline, timed_out, service.node.cluster_view()).await?;
    Ok(Body::of(&encoded(seen)))
}

/// Transfers leadership.
pub(crate) async fn move_primary(
    service: &Service,
    cx: &RequestContext,
    request: wire::MovePrimaryRequest,
) -> Result<Body, Status> {
    let to = match request.to.as_str() {
        "" => None,
        name => Some(node_id(name)?),
    };
    let late = || Status::new(Code::DeadlineExceeded, "netsy: leadership transfer timed out");
    let moved = until(cx.deadline, late, service.node.move_primary(to)).await?;
    moved.map_err(|why| declined(format!("leadership was not transferred: {why}")))?;
    view(service, cx).await
}

/// Changes the cluster settings in the manifest (R10).
pub(crate) async fn set_cluster(
    service: &Service,
    cx: &RequestContext,
    request: wire::SetClusterRequest,
) -> Result<Body, Status> {
    let copies_min = request.copies_min.map(|copies| usize::try_from(copies).unwrap_or(usize::MAX));
    let set = until(cx.deadline, change_is_late, service.node.set_cluster(request.quorum, copies_min)).await?;
    set.map_err(declined)?;
    view(service, cx).await
}

pub(crate) fn change_is_late() -> Status {
    Status::new(Code::DeadlineExceeded, "netsy: the change has not completed yet and may still take effect")
}

/// Who elects the Primary.
pub(crate) fn elections(service: &Service) -> Body {
    let elections = service.node.elections().name().to_owned();
    let without_bucket = service.node.elects_without_bucket();
    Body::of(&wire::ElectionsView { elections, without_bucket })
}

/// Changes who elects the Primary (R10).
pub(crate) async fn set_elections(
    service: &Service,
    cx: &RequestContext,
    request: wire::SetElectionsRequest,
) -> Result<Body, Status> {
    let wanted = Elections::named(&request.elections).ok_or_else(|| {
        Status::new(
            Code::InvalidArgument,
            format!("netsy: elections {:?}: use \"bucket\" or \"voters\"", request.elections),
        )
    })?;
    until(cx.deadline, change_is_late, service.node.set_elections(wanted)).await?.map_err(declined)?;
    Ok(elections(service))
}

/// Changes the data key of new objects.
pub(crate) async fn set_data_key(
    service: &Service,
    cx: &RequestContext,
    request: wire::SetDataKeyRequest,
) -> Result<Body, Status> {
    let outcome = if request.key_id.is_empty() {
        until(cx.deadline, change_is_late, service.node.reload_data_key()).await?
    } else {
        let key = request.key_id.parse().map_err(|why| Status::new(Code::InvalidArgument, format!("netsy: {why}")))?;
        until(cx.deadline, change_is_late, service.node.set_data_key(key)).await?
    };
    outcome.map_err(declined)?;
    Ok(Body::of(&wire::SetDataKeyResponse {}))
}

/// Moves the cluster to a claimed bucket (R31). Without a claim, only checks that it could move.
pub(crate) async fn move_bucket(
    service: &Service,
    cx: &RequestContext,
    request: wire::MoveBucketRequest,
) -> Result<Body, Status> {
    let invalid = |why: &dyn Display| Status::new(Code::InvalidArgument, format!("netsy: {why}"));
    if !request.claim.is_empty() {
        let claim = request.claim.parse().map_err(|why| invalid(&why))?;
        if !(1..=Destination::URL_BYTES_MAX).contains(&request.url.len()) {
            return Err(invalid(&format!("the bucket's URL must have 1 to {} bytes", Destination::URL_BYTES_MAX)));
        }
        if request.number == 0 {
            return Err(invalid(&"this command is from an earlier release: use the nodes' release of netsy"));
        }
        let destination = Destination { number: request.number, claim, url: request.url };
        // This only announces the claim. The cluster keeps its bucket until a voter reaches the claim through its own
        // settings.
        until(cx.deadline, change_is_late, service.node.announce_move(destination)).await?.map_err(declined)?;
    } else {
        service.node.check_move().map_err(declined)?;
    }

    let view = service.node.move_view();
    Ok(Body::of(&wire::MoveBucketResponse {
        cluster_id: view.cluster_id,
        cluster_uid: view.cluster_uid.map(|uid| uid.to_string()).unwrap_or_default(),
        store: view.store,
        claim: view.claim.map(|claim| claim.to_string()).unwrap_or_default(),
        voters: view.voters.iter().map(|voter| service.node.name_for_operator(voter)).collect(),
        spare_voters: u32::try_from(view.spare_voters).unwrap_or(u32::MAX),
        next_number: view.next_number,
    }))
}

/// Removes a node that is not running.
pub(crate) async fn remove_node(
    service: &Service,
    cx: &RequestContext,
    request: wire::RemoveNodeRequest,
) -> Result<Body, Status> {
    members::remove(service, cx, request.node_id).await?;
    view(service, cx).await
}

/// Recovery from quorum loss (R12). Reports what would be lost or, once confirmed, continues without the named voters.
/// The server's deadline does not apply; the client can cancel the call.
pub(crate) async fn recover(
    service: &Service,
    _: &RequestContext,
    request: wire::RecoverRequest,
) -> Result<Body, Status> {
    let lost = request.lost.iter().map(|name| node_id(name)).collect::<Result<Vec<_>, _>>()?;
    let response = if request.confirm.is_empty() {
        let plan = service.node.plan_recovery(&lost).await.map_err(declined)?;
        wire::RecoverResponse {
            view: Some(encoded(plan.view)),
            object_log: Some(end(plan.object_log)),
            confirm: plan.confirm,
            kept: Some(end(plan.kept)),
        }
    } else {
        let seen = service.node.recover(lost, &request.confirm).await.map_err(declined)?;
        wire::RecoverResponse { view: Some(encoded(seen)), ..wire::RecoverResponse::default() }
    };
    Ok(Body::of(&response))
}

/// The prefixes with the most bytes on this node. The server's deadline applies only to the wait for an earlier scan; the
/// client can cancel the call.
pub(crate) async fn usage(service: &Service, cx: &RequestContext, request: wire::UsageRequest) -> Result<Body, Status> {
    if request.prefix.len() > USAGE_PREFIX_BYTES_MAX {
        let why = format!("netsy: the prefix has {} bytes: use at most {USAGE_PREFIX_BYTES_MAX}", request.prefix.len());
        return Err(Status::new(Code::InvalidArgument, why));
    }
    let busy = || Status::new(Code::Unavailable, "netsy: another scan of the database is running: try again");
    let _turn = until(cx.deadline, busy, service.usage_scan.acquire()).await?;
    let scanned = tokio::select! {
        biased;
        () = service.draining() => return Err(server_stopped()),
        scanned = service.node.usage(&request) => scanned,
    };
    let usage = scanned.map_err(|why| Status::new(Code::Unavailable, format!("netsy: {why}")))?;
    Ok(Body::of(&usage))
}

/// The requests that this node received in the last minute.
pub(crate) fn top(service: &Service) -> Body {
    let (window, rows) = service.traffic.recent();
    let identity = service.node.identity();
    Body::of(&wire::TopResponse {
        cluster_id: identity.cluster_name.clone(),
        node_id: identity.node_id.as_str().to_owned(),
        window_ms: window.as_millis() as u64,
        rows,
    })
}

fn node_id(name: &str) -> Result<NodeId, Status> {
    NodeId::new(name).map_err(|e| Status::new(Code::InvalidArgument, format!("netsy: {e}")))
}

pub(crate) fn declined(why: impl Display) -> Status {
    Status::new(Code::FailedPrecondition, format!("netsy: {why}"))
}

fn end(end: netsy_node::LogEnd) -> wire::LogEnd {
    wire::LogEnd {
        index: end.index.0,
        revision: end.revision.map_or(0, |revision| revision.0),
        time_ms: end.time.map_or(0, |time| time.0),
    }
}

fn encoded(view: netsy_node::ClusterView) -> wire::ClusterView {
    let name = |node: Option<NodeId>| node.map(|node| node.as_str().to_owned()).unwrap_or_default();
    let nodes = view.nodes.into_iter().map(|node| wire::NodeView {
        node_id: node.node_id.as_str().to_owned(),
        member_id: node.member_id,
        client_urls: node.client_urls,
        peer_urls: node.peer_urls,
        version: node.version,
        database: node.database.map(|database| database.to_string()).unwrap_or_default(),
        voting_database: node.votes_with.map(|database| database.to_string()).unwrap_or_default(),
        kept_database: node.kept.map(|database| database.to_string()).unwrap_or_default(),
        answers: node.answers,
        stopped: node.stopped,
        log_end: node.log_end.map(|index| index.0),
    });

    wire::ClusterView {
        cluster_id: view.cluster_id,
        seen_by: view.seen_by.as_str().to_owned(),
        term: view.term.0,
        primary: name(view.primary),
        elector: name(view.elector),
        quorum: view.quorum,
        copies_min: u32::try_from(view.copies_min).unwrap_or(u32::MAX),
        survives: view.survives,
        quorum_lost: view.quorum_lost.unwrap_or_default(),
        nodes: nodes.collect(),
        recovered: view.recovered.map(|r| wire::Recovered { term: r.term.0, kept: Some(end(r.kept)) }),
        store: view.store,
        own_log: Some(end(view.own_log)),
    }
}
