//! The client port's two halves, for servers with separate listeners for gRPC and HTTP.

use crate::grpc::reply::Responder;
use crate::grpc::router;
use crate::site::Site;
use crate::transport::exchange::{Content, Exchange};
use crate::transport::request_budget::RequestBudget;
use crate::transport::{Incoming, Routes, Work};
use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use http::{Request, Response, StatusCode};
use netsy_node::ResponseBudget;
use std::sync::Arc;

/// Serves one protocol of a [`Site`], and responds to the other with 404.
pub(crate) struct Half {
    pub(crate) site: Arc<Site>,
    pub(crate) serves_grpc: bool,
}

impl Half {
    fn wrong_port(&self) -> Response<Bytes> {
        let mut response = Response::new(Bytes::from_static(if self.serves_grpc {
            b"this port serves only gRPC: send HTTP requests to --listen-client-http-urls\n"
        } else {
            b"this port serves only HTTP: send gRPC calls to --listen-client-urls\n"
        }));
        *response.status_mut() = StatusCode::NOT_FOUND;
        response
    }
}

impl Routes for Half {
    fn start(self: &Arc<Self>, incoming: Incoming) -> Work {
        if router::is_grpc(&incoming) == self.serves_grpc {
            return self.site.start(incoming);
        }
        let Incoming { head, send, shared, .. } = incoming;
        Work::Here(Responder { send, shared }.finish_http(head.method, self.wrong_port()).boxed())
    }

    fn request_budget(&self) -> Arc<RequestBudget> {
        self.site.request_budget()
    }

    fn response_budget(&self) -> Option<Arc<ResponseBudget>> {
        self.site.response_budget()
    }

    fn is_stalled(&self) -> bool {
        self.serves_grpc && self.site.is_stalled()
    }

    fn http(self: Arc<Self>, request: Request<()>) -> BoxFuture<'static, Response<Bytes>> {
        if self.serves_grpc { std::future::ready(self.wrong_port()).boxed() } else { self.site.clone().http(request) }
    }

    fn exchange(self: Arc<Self>, exchange: Exchange) -> BoxFuture<'static, Response<Content>> {
        if self.serves_grpc { exchange.without_body(self) } else { self.site.clone().exchange(exchange) }
    }
}
