//! grpc.health.v1: one service, named by the empty name.

use crate::Service;
use crate::body::Body;
use crate::errors::{cancelled, server_stopped};
use crate::status::{Code, Status};
use crate::stream::{Requests, Responses};
use netsy_api::health::health_check_response::ServingStatus;
use netsy_api::health::{HealthCheckRequest, HealthCheckResponse};

/// Check.
pub(crate) fn check(service: &Service, request: &HealthCheckRequest) -> Result<Body, Status> {
    if !request.service.is_empty() {
        return Err(Status::new(Code::NotFound, "unknown service"));
    }
    Ok(Body::of(&health_response(serving(service.is_draining()))))
}

/// Watch: the state now, and again whenever it changes.
pub(crate) async fn watch(
    service: &Service,
    requests: &mut dyn Requests,
    sink: &mut dyn Responses,
) -> Result<(), Status> {
    let request: HealthCheckRequest = requests.single().await?;
    let known = request.service.is_empty();
    let first = if known { serving(service.is_draining()) } else { ServingStatus::ServiceUnknown };
    sink.send_body(Body::of(&health_response(first))).await?;
    tokio::select! {
        biased;
        () = sink.gone() => Err(cancelled()),
        () = service.draining() => {
            if known && first == ServingStatus::Serving {
                sink.send_body(Body::of(&health_response(ServingStatus::NotServing))).await?;
            }
            Err(server_stopped())
        }
    }
}

fn serving(draining: bool) -> ServingStatus {
    if draining { ServingStatus::NotServing } else { ServingStatus::Serving }
}

fn health_response(status: ServingStatus) -> HealthCheckResponse {
    HealthCheckResponse { status: status as i32 }
}
