//! Whether this node can serve: grpc.health.v1, with one service named by the empty name, and the check behind `/readyz`.

use crate::body::Body;
use crate::deadline::until;
use crate::errors::{cancelled, server_stopped, status, timed_out};
use crate::migration::proxy::before_read;
use crate::rpc::Rpc;
use crate::status::{Code, Status};
use crate::stream::{Requests, Responses};
use crate::{Certificate, Connection, Metadata, Service};
use netsy_api::health::health_check_response::ServingStatus;
use netsy_api::health::{HealthCheckRequest, HealthCheckResponse};
use tokio::time::Instant;

impl Service {
    /// Takes every step of a linearizable read that can fail or wait, without reading a key.
    pub async fn check_linearizable_read(&self) -> Result<(), Status> {
        // A probe has no credentials, so the node makes the request in its own name.
        let identity = self.node.identity();
        let own = format!("netsy://{}/peer/{}", identity.cluster_name, identity.node_id);
        let connection = Connection::new(own.parse::<Certificate>().ok());
        let metadata =
            Metadata { started: Instant::now(), timeout: None, require_leader: false, token: None, connection };
        let cx = self.context(metadata, Rpc::Range)?;
        until(cx.deadline, timed_out, before_read(self, &cx, false, 0)).await??;
        until(cx.deadline, timed_out, self.node.read_index()).await?.map_err(status)
    }

    /// Fails a write at once that could only wait behind the Primary's disk until it times out.
    pub(crate) fn check_writable(&self) -> Result<(), Status> {
        if self.node.refuses_writes() {
            let why = "netsy: the Primary's disk is full or has stalled, and no other member has taken over";
            return Err(Status::new(Code::Unavailable, why));
        }
        Ok(())
    }

    /// Resolves once clients must move their streams and waits to another node: this one is stopping or stalled.
    pub(crate) async fn dismissing_clients(&self) {
        let stalled = async {
            // The sender lives as long as the node.
            let _ = self.node.watch_stall().wait_for(Option::is_some).await;
        };
        tokio::select! {
            biased;
            () = self.draining() => {}
            () = stalled => {}
        }
    }
}

/// Check.
pub(crate) fn check(service: &Service, request: &HealthCheckRequest) -> Result<Body, Status> {
    if !request.service.is_empty() {
        return Err(Status::new(Code::NotFound, "unknown service"));
    }
    Ok(Body::of(&health_response(serving(service))))
}

/// Watch: the state now, and again whenever it changes.
pub(crate) async fn watch(
    service: &Service,
    requests: &mut dyn Requests,
    sink: &mut dyn Responses,
) -> Result<(), Status> {
    let request: HealthCheckRequest = requests.single().await?;

    let mut stalls = service.node.watch_stall();
    let mut last_sent = None;
    loop {
        let is_draining = service.is_draining();
        // A node is serving unless it is draining or stalled, even without a Primary.
        let state = if request.service.is_empty() { serving(service) } else { ServingStatus::ServiceUnknown };
        if last_sent.replace(state) != Some(state) {
            sink.send_body(Body::of(&health_response(state))).await?;
        }
        if is_draining {
            return Err(server_stopped());
        }

        tokio::select! {
            biased;
            () = sink.gone() => return Err(cancelled()),
            () = service.draining() => {}
            // The sender lives as long as the node.
            _ = stalls.changed() => {}
        }
    }
}

fn serving(service: &Service) -> ServingStatus {
    if service.is_draining() || service.node.stall().is_some() {
        ServingStatus::NotServing
    } else {
        ServingStatus::Serving
    }
}

fn health_response(status: ServingStatus) -> HealthCheckResponse {
    HealthCheckResponse { status: status as i32 }
}
