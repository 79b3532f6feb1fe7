//! Serves the requests that replicas forward to this node.

use super::confirmation;
use crate::auth::certificate::{Certificate, permit};
use crate::body::{Body, PREFIX_BYTES};
use crate::context::{Connection, Origin, RequestContext};
use crate::errors::{StatusCause, timed_out};
use crate::migration::preflight;
use crate::request::Envelope;
use crate::rpc::Rpc;
use crate::status::{Code, Status};
use crate::{Service, span};
use bytes::{Buf, Bytes};
use futures::FutureExt;
use futures::future::BoxFuture;
use netsy_api::peer::{CallStatus, NotRun, not_run};
use netsy_mvcc::auth::Caller;
use netsy_node::trace::within;
use netsy_node::{Forwarded, Node, restore_accepts_name};
use netsy_peer::{ForwardReply, ForwardRequest, Remote};
use std::fmt::Write;
use std::sync::Arc;
use tokio::time::Instant;

/// Precedes the origin of a client without a token. It is no auth revision, so older releases see no token.
const ORIGIN_PREFIX: &str = "from:";
const EMBEDDED: &str = "embedded";

/// Executes the requests that other nodes forward.
pub(crate) struct FromPeers {
    pub(crate) service: Arc<Service>,
}

impl Forwarded for FromPeers {
    fn run(&self, from: Arc<Remote>, request: ForwardRequest) -> BoxFuture<'static, ForwardReply> {
        let service = self.service.clone();
        async move {
            if request.path == Node::CHECK_ETCD_PATH {
                return ForwardReply::Answer(Box::pin(preflight::serve_peer(&service.node, request.body)).await);
            }
            let Some(rpc) = Rpc::of_path(&request.path) else {
                let status = Status::unimplemented(format!("{} is not served by netsy", request.path));
                return ForwardReply::Status(call_status(&status));
            };

            let span = span::begin_forwarded(rpc, &from.node_id, &request.trace);
            let outcome = within(span.clone(), serve(&service, &from, rpc, request)).await;
            let outcome = match outcome {
                Ok(body) => unframed(&service, body).await,
                Err(status) => Err(status),
            };
            span::record_status(span.as_ref(), outcome.as_ref().err().map_or(Code::Ok, |status| status.code));

            match outcome {
                Ok(message) => ForwardReply::Answer(message),
                Err(status) if StatusCause::of(&status) == StatusCause::NotPrimary => ForwardReply::NotRun(NotRun {
                    reason: not_run::Reason::NotPrimary as i32,
                    primary: service.node.other_primary().map(|p| p.as_str().to_owned()).unwrap_or_default(),
                    term: service.node.term().0,
                }),
                Err(status) => ForwardReply::Status(call_status(&status)),
            }
        }
        .boxed()
    }
}

/// Checks a forwarded request as if its client had connected here, and runs it.
async fn serve(service: &Service, from: &Remote, rpc: Rpc, request: ForwardRequest) -> Result<Body, Status> {
    let cluster = &service.node.identity().cluster_name;
    let certificate = certificate_of(&request.client, service.require_certificates, cluster)?;
    permit(rpc, certificate.as_ref(), service.plain_clients_operate)?;
    let connection = Connection::new(certificate);
    let caller = decode_token_caller(&request.token).unwrap_or_else(|| connection.caller());
    let offered = if rpc == Rpc::LeaseKeepAlive { confirmation::offered(&request.body) } else { None };
    let cx = RequestContext {
        started: Instant::now(),
        forwarded: true,
        confirmer: offered.map(|term| Box::new((from.session, term))),
        deadline: request.deadline,
        client_deadline: Some(request.deadline),
        require_leader: request.require_leader,
        connection,
        caller,
        origin: decode_origin(&request.token),
    };
    let envelope = Envelope::decode(rpc, request.body)?;
    service.validate(&envelope)?;
    service.run(&cx, envelope.request).await
}

/// The forwarding node has verified the token, and sends only its claims. For a client that has no name, it sends the
/// origin instead.
pub(super) fn encode_client(caller: &Caller, origin: Origin) -> String {
    match (caller, origin) {
        (Caller::Token { user, revision }, _) => format!("{revision}:{user}"),
        (Caller::Anonymous, Origin::Address(ip)) => format!("{ORIGIN_PREFIX}{ip}"),
        (Caller::Anonymous, Origin::Embedded) => format!("{ORIGIN_PREFIX}{EMBEDDED}"),
        _ => String::new(),
    }
}

fn decode_origin(text: &str) -> Origin {
    match text.strip_prefix(ORIGIN_PREFIX) {
        Some(EMBEDDED) => Origin::Embedded,
        Some(ip) => ip.parse().map_or(Origin::Unknown, Origin::Address),
        None => Origin::Unknown,
    }
}

fn decode_token_caller(text: &str) -> Option<Caller> {
    let (revision, user) = text.split_once(':')?;
    Some(Caller::Token { user: user.into(), revision: revision.parse().ok()? })
}

/// Unlike `to_string`, it allocates once for a name of usual length.
pub(super) fn encode_certificate(certificate: &Certificate) -> String {
    let mut text = String::with_capacity(64);
    // Writing to a string cannot fail.
    let _ = write!(text, "{certificate}");
    text
}

/// The certificate that the client presented to the forwarding node.
fn certificate_of(text: &str, required: bool, cluster: &str) -> Result<Option<Certificate>, Status> {
    let refused = |why: String| Status::new(Code::PermissionDenied, format!("netsy: a request was forwarded {why}"));
    if text.is_empty() {
        return if required { Err(refused("without its client's identity".to_owned())) } else { Ok(None) };
    }
    match text.parse().map_err(|error| refused(format!("for an unknown client: {error}")))? {
        // On a restored cluster, certificates keep the name in the nodes' settings.
        Certificate::Netsy(identity) if !restore_accepts_name(cluster, &identity.cluster_id) => {
            Err(refused(format!("for {identity}, which does not belong to cluster {cluster}")))
        }
        certificate => Ok(Some(certificate)),
    }
}

fn call_status(status: &Status) -> CallStatus {
    CallStatus { code: status.code as u32, message: status.message.clone().into_owned(), ..CallStatus::default() }
}

/// The message without the prefix that gRPC puts before it.
async fn unframed(service: &Service, body: Body) -> Result<Bytes, Status> {
    let mut bytes = body.into_contiguous(service.node.response_budget()).await.map_err(|_| timed_out())?;
    bytes.advance(PREFIX_BYTES.min(bytes.len()));
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_origin_is_never_taken_for_a_token_nor_a_user_for_an_origin() {
        let address = |text: &str| Origin::Address(text.parse().expect("an address"));
        for origin in [address("10.0.0.7"), address("2001:db8::1"), Origin::Embedded, Origin::Unknown] {
            let sent = encode_client(&Caller::Anonymous, origin);
            assert_eq!((decode_token_caller(&sent), decode_origin(&sent)), (None, origin));
            let user = Caller::Token { user: sent.into(), revision: 7 };
            let sent = encode_client(&user, origin);
            assert_eq!((decode_token_caller(&sent), decode_origin(&sent)), (Some(user), Origin::Unknown));
        }
    }

    #[test]
    fn a_request_is_forwarded_for_a_client_of_this_cluster() {
        let of =
            |text: &str, required| certificate_of(text, required, "prod").map(|found| found.map(|c| c.to_string()));
        for known in ["netsy://prod/client/app", "netsy://prod/peer/n2", "cn:kube-apiserver", "cn:"] {
            assert_eq!(of(known, true), Ok(Some(known.to_owned())));
        }
        assert_eq!(of("", false), Ok(None));
        assert!(of("netsy://etcd-cluster/client/app", true).is_ok());
        assert!(certificate_of("netsy://prod/client/app", true, "etcd-cluster").is_ok());
        for (text, required) in [("", true), ("netsy://other/client/app", true), ("app", true), ("app", false)] {
            let status = of(text, required).expect_err("refused");
            assert_eq!(status.code, Code::PermissionDenied, "{text}: {status}");
        }
    }
}
