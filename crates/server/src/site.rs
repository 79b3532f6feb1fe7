//! What a client listener serves: gRPC, the JSON gateway and the HTTP endpoints.

use crate::gateway::{self, GatewayOptions};
use crate::grpc::call::CallLimits;
use crate::grpc::router;
use crate::metrics::Metrics;
use crate::transport::exchange::{self, Content, Exchange};
use crate::transport::refusals::log_refusal;
use crate::transport::request_budget::RequestBudget;
use crate::transport::shared::ConnShared;
use crate::transport::{Incoming, Routes, Work};
use crate::web;
use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use http::request::Parts;
use http::{Method, Request, Response, StatusCode};
use netsy_node::ResponseBudget;
use netsy_service::Service;
use std::sync::Arc;

const MISDIRECTED: &str = "netsy: this host name is not allowed: add it to --host-whitelist\n";

pub(crate) struct Site {
    pub(crate) service: Arc<Service>,
    pub(crate) metrics: Metrics,
    pub(crate) limits: CallLimits,
    pub(crate) gateway: GatewayOptions,
    pub(crate) requests: Arc<RequestBudget>,
}

impl Site {
    /// A page can reach an unauthenticated server through a host name of its own (DNS rebinding).
    fn is_misdirected(&self, head: &Parts, shared: &ConnShared) -> bool {
        let authenticates = shared.connection.certificate.is_some() || self.service.node().is_auth_enabled();
        !authenticates && !self.gateway.allows_host(head)
    }
}

impl Routes for Site {
    fn start(self: &Arc<Self>, incoming: Incoming) -> Work {
        if router::is_grpc(&incoming) {
            router::start(self.clone(), incoming)
        } else if gateway::handles(incoming.head.uri.path())
            || gateway::redirect(&incoming.head.uri).is_some()
            || self.is_misdirected(&incoming.head, &incoming.shared)
        {
            Work::Queued(exchange::over_http2(self.clone(), incoming).boxed())
        } else {
            let service = self.service.clone();
            Work::Here(web::over_http2(incoming, move |request| web::client_port(service, request)).boxed())
        }
    }

    fn request_budget(&self) -> Arc<RequestBudget> {
        self.requests.clone()
    }

    fn response_budget(&self) -> Option<Arc<ResponseBudget>> {
        Some(self.service.node().response_budget().clone())
    }

    fn is_stalled(&self) -> bool {
        self.service.node().stall().is_some()
    }

    fn http(self: Arc<Self>, request: Request<()>) -> BoxFuture<'static, Response<Bytes>> {
        web::client_port(self.service.clone(), request).boxed()
    }

    fn exchange(self: Arc<Self>, exchange: Exchange) -> BoxFuture<'static, Response<Content>> {
        if self.is_misdirected(&exchange.head, &exchange.shared) {
            log_refusal(exchange.shared.peer, &MISDIRECTED.trim_end());
            let mut response = Response::new(Content::Whole(MISDIRECTED.into()));
            *response.status_mut() = StatusCode::MISDIRECTED_REQUEST;
            return std::future::ready(response).boxed();
        }

        if exchange.head.method != Method::OPTIONS
            && let Some(response) = gateway::redirect(&exchange.head.uri)
        {
            return std::future::ready(response.map(Content::Whole)).boxed();
        }

        if gateway::handles(exchange.head.uri.path()) {
            return gateway::serve(self, exchange).boxed();
        }
        exchange.without_body(self)
    }
}
