//! Sends the requests of [`netsy_history`] and classifies their errors.

use crate::Client;
use netsy_api::etcdserverpb::ResponseHeader;
use netsy_history::{Done, Outcome, Refusal, Request, Response};
use tonic::{Code, Status};

/// Sends one request.
pub async fn send(client: &Client, request: &Request) -> Result<Done, Status> {
    fn done(header: Option<ResponseHeader>, response: impl Into<Response>) -> Result<Done, Status> {
        let header = header.ok_or_else(|| Status::internal("an answer without a header"))?;
        Ok(Done { revision: header.revision, response: response.into() })
    }
    macro_rules! call {
        ($call:expr) => {{
            let mut response = $call.await?;
            done(response.header.take(), response)
        }};
    }
    match request {
        Request::Put(put) => call!(client.try_put(put.clone())),
        Request::DeleteRange(delete) => call!(client.delete_range(delete.clone())),
        Request::Txn(txn) => call!(client.txn(txn.clone())),
        Request::Range(range) => call!(client.range(range.clone())),
        Request::LeaseGrant { id, ttl } => call!(client.try_grant(*ttl, *id)),
        Request::LeaseRevoke { id } => call!(client.revoke(*id)),
        Request::LeaseKeepAlive { id } => call!(client.keep_alive(*id)),
        Request::LeaseTimeToLive { id, .. } => call!(client.time_to_live(*id)),
        Request::Compact { revision } => call!(client.compact(*revision, false)),
    }
}

/// `Refused` for errors that guarantee that the request had no effect, otherwise `Unknown`.
pub fn outcome_of(status: &Status) -> Outcome {
    if let Some(refusal) = Refusal::from_error(status.message()) {
        return Outcome::Refused(refusal);
    }
    match status.code() {
        Code::InvalidArgument | Code::FailedPrecondition | Code::Unimplemented => {
            Outcome::Refused(Refusal::Other(status.to_string()))
        }
        Code::ResourceExhausted if status.message().starts_with("etcdserver: ") => {
            Outcome::Refused(Refusal::Other(status.to_string()))
        }
        _ => Outcome::Unknown,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_that_clients_retry_are_refusals() {
        let outcome = |text: &str| outcome_of(&Status::unavailable(text));
        assert!(matches!(outcome("etcdserver: leader changed"), Outcome::Refused(_)));
        assert_eq!(outcome("etcdserver: request timed out, possibly due to previous leader failure"), Outcome::Unknown);
    }
}
