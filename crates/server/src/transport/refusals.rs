//! Logs client requests that are refused before they reach a service.

use super::frame_meter::{FrameScanner, TYPE_GOAWAY, TYPE_RST_STREAM};
use h2::Reason;
use netsy_mvcc::auth::AuthError;
use netsy_net::LogRateLimit;
use netsy_service::errors::refused;
use netsy_service::rpc::Rpc;
use netsy_service::status::{Code, Status};
use std::fmt::{self, Display};
use std::net::SocketAddr;
use std::sync::LazyLock;

/// Logs that a request from `addr` was refused. All connections share one rate limit, because anyone who can reach the
/// port can cause this line.
pub(crate) fn log_refusal(addr: SocketAddr, reason: &dyn Display) {
    static RATE_LIMIT: LazyLock<LogRateLimit> = LazyLock::new(LogRateLimit::default);
    let Some(not_logged) = RATE_LIMIT.allow() else { return };
    tracing::warn!(event = "request_refused", %addr, %reason, not_logged, "a client request was refused");
}

/// Logs a call that failed for want of credentials or permission, or because the node is overloaded.
pub(crate) fn log_denial(addr: SocketAddr, rpc: Rpc, status: &Status) {
    let is_login = rpc == Rpc::Authenticate && status.code == Code::InvalidArgument;
    if is_login
        || matches!(status.code, Code::PermissionDenied | Code::Unauthenticated)
        || *status == refused(AuthError::UserEmpty)
        || *status == netsy_service::errors::status(netsy_node::Unavailable::TooManyRequests.into())
    {
        log_refusal(addr, &format_args!("{}: {:?}", rpc.method(), status.message));
    }
}

/// A stream or connection error that the server sent.
pub(super) enum Refusal<'a> {
    Stream(Reason),
    Connection { code: Reason, debug_data: &'a [u8] },
}

impl Display for Refusal<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Stream(code) => write!(f, "HTTP/2 stream reset with {code:?}"),
            Self::Connection { code, debug_data: [] } => write!(f, "HTTP/2 connection closed with {code:?}"),
            Self::Connection { code, debug_data } => {
                write!(f, "HTTP/2 connection closed with {code:?} ({})", debug_data.escape_ascii())
            }
        }
    }
}

/// Finds refusals in the frames that the server sends. `h2` has no callback for the streams that it resets.
pub(super) struct RefusalDetector {
    scanner: FrameScanner,
    /// A connection can send several GOAWAY frames for one error.
    connection_refused: bool,
}

impl RefusalDetector {
    pub(super) fn new() -> Self {
        Self { scanner: FrameScanner::new(0), connection_refused: false }
    }

    /// Scans the next bytes to the client.
    pub(super) fn observe(&mut self, bytes: &[u8], mut on_refusal: impl FnMut(Refusal<'_>)) {
        self.scanner.scan(bytes, |header, payload| match (header.kind, payload) {
            (TYPE_RST_STREAM, &[a, b, c, d]) => {
                let code = Reason::from(u32::from_be_bytes([a, b, c, d]));
                if refuses_stream(code) {
                    on_refusal(Refusal::Stream(code));
                }
            }
            (TYPE_GOAWAY, &[_, _, _, _, a, b, c, d, ref debug_data @ ..]) => {
                let code = Reason::from(u32::from_be_bytes([a, b, c, d]));
                if code != Reason::NO_ERROR && !self.connection_refused {
                    self.connection_refused = true;
                    on_refusal(Refusal::Connection { code, debug_data });
                }
            }
            _ => {}
        });
    }
}

/// The other codes end a request that was accepted (NO_ERROR, CANCEL, ENHANCE_YOUR_CALM for a stalled response) or
/// follow a frame that raced with such an end (STREAM_CLOSED).
fn refuses_stream(code: Reason) -> bool {
    [Reason::PROTOCOL_ERROR, Reason::FLOW_CONTROL_ERROR, Reason::FRAME_SIZE_ERROR, Reason::REFUSED_STREAM]
        .contains(&code)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(kind: u8, payload: &[u8]) -> Vec<u8> {
        [&[0, 0, payload.len() as u8, kind, 0, 0, 0, 0, 1], payload].concat()
    }

    fn reset(code: Reason) -> Vec<u8> {
        frame(TYPE_RST_STREAM, &u32::from(code).to_be_bytes())
    }

    fn go_away(code: Reason, debug_data: &[u8]) -> Vec<u8> {
        frame(TYPE_GOAWAY, &[&[0; 4], &u32::from(code).to_be_bytes(), debug_data].concat())
    }

    #[test]
    fn reports_only_errors_wherever_the_stream_is_split() {
        let stream = [
            frame(4, &[]),
            frame(0, &reset(Reason::PROTOCOL_ERROR)),
            reset(Reason::NO_ERROR),
            reset(Reason::CANCEL),
            reset(Reason::STREAM_CLOSED),
            go_away(Reason::NO_ERROR, &[b'x'; 100]),
            reset(Reason::PROTOCOL_ERROR),
            go_away(Reason::ENHANCE_YOUR_CALM, b"too_many_pings"),
            go_away(Reason::ENHANCE_YOUR_CALM, b""),
        ]
        .concat();
        for size in 1..=stream.len() {
            let mut detector = RefusalDetector::new();
            let mut reasons = Vec::new();
            for chunk in stream.chunks(size) {
                detector.observe(chunk, |refusal| reasons.push(refusal.to_string()));
            }
            let expected = [
                "HTTP/2 stream reset with PROTOCOL_ERROR",
                "HTTP/2 connection closed with ENHANCE_YOUR_CALM (too_many_pings)",
            ];
            assert_eq!(reasons, expected, "writes of {size} bytes");
        }
    }
}
