//! Decides when a request that has no response yet has stalled.
//!
//! A request makes progress whenever its connection takes a piece of its body. The socket and any proxy buffer megabytes
//! of that, and do not show how far they have got. So a request has stalled once it has made no progress for the timeout,
//! plus the time that the link needs for what they may still hold. That time comes from the last upload.

use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use object_store::client::{HttpError, HttpErrorKind, HttpRequestBody};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::bucket::LARGE_WRITE_BYTES;

const MIB: u64 = 1 << 20;
/// The HTTP client queues 16 pieces, and sends those even if the request is abandoned.
const PIECE_BYTES: usize = 16 << 10;
/// What the buffers of one connection are assumed to hold at most. Linux's send buffer grows to half of it.
const BUFFERED_BYTES_MAX: u64 = 8 * MIB;
/// An upload may be this many times slower than the last one.
const SLOWDOWN_MAX: f64 = 4.0;

/// The link to a server, which all requests of one client share.
#[derive(Debug)]
pub(super) struct Uplink {
    /// Also the longest time that a MiB may take.
    timeout: Duration,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    /// The length of each body whose request awaits its response.
    lengths: Vec<u64>,
    time_per_mib: Duration,
}

impl Uplink {
    pub(super) fn new(timeout: Duration) -> Self {
        Self { timeout, state: Mutex::new(State { lengths: Vec::new(), time_per_mib: timeout }) }
    }

    /// Starts to track a request whose body has `length` bytes.
    pub(super) fn begin(&self, length: u64) -> Sending<'_> {
        self.state.lock().lengths.push(length);
        let began = Instant::now();
        Sending { uplink: self, length, began, progress: Arc::new(Mutex::new(Progress { at: began, bytes: 0 })) }
    }

    /// The longest time that `bytes` of one request are expected to take, beside the requests in flight.
    pub(super) fn transfer_time(&self, bytes: u64) -> Duration {
        self.time_for(self.traffic_during(bytes))
    }

    /// What all connections send while one sends `bytes`, if they share the link evenly.
    fn traffic_during(&self, bytes: u64) -> u64 {
        let shares: u64 = self.state.lock().lengths.iter().map(|length| bytes.min(*length)).sum();
        shares.max(bytes)
    }

    fn time_for(&self, traffic: u64) -> Duration {
        self.state.lock().time_per_mib.mul_f64(traffic as f64 / MIB as f64)
    }
}

/// How much of a body the connection has taken, and when it last took some.
#[derive(Clone, Copy, Debug)]
struct Progress {
    at: Instant,
    bytes: u64,
}

/// A request that awaits its response. Its body ends when this is dropped.
pub(super) struct Sending<'a> {
    uplink: &'a Uplink,
    length: u64,
    began: Instant,
    progress: Arc<Mutex<Progress>>,
}

impl Sending<'_> {
    /// The request's body, in the form that reports its progress.
    pub(super) fn body(&self, body: HttpRequestBody) -> TrackedBody {
        TrackedBody { body, frame: Bytes::new(), progress: Arc::downgrade(&self.progress) }
    }

    /// Returns once the request has stalled.
    pub(super) async fn stalled(&self) {
        let Uplink { timeout, state } = self.uplink;
        let mut traffic = 0;
        let mut next_look = self.began + *timeout;
        loop {
            tokio::time::sleep_until(next_look).await;

            let Progress { at, bytes } = *self.progress.lock();
            // A request that has ended since the last look has used the link too.
            traffic = self.uplink.traffic_during(bytes.min(BUFFERED_BYTES_MAX)).max(traffic);
            let deadline = at + *timeout + self.uplink.time_for(traffic);
            let now = Instant::now();
            if now >= deadline {
                break;
            }
            // Another upload may show that the link is faster.
            next_look = deadline.min(now + *timeout);
        }

        // The link may have become slower.
        if self.length > 0 {
            state.lock().time_per_mib = *timeout;
        }
    }

    /// Records that the server has taken the whole body.
    pub(super) fn succeeded(&self) {
        if self.length < LARGE_WRITE_BYTES {
            return;
        }
        let time_per_mib = self.began.elapsed().mul_f64(SLOWDOWN_MAX * MIB as f64 / self.length as f64);
        self.uplink.state.lock().time_per_mib = time_per_mib.min(self.uplink.timeout);
    }
}

impl Drop for Sending<'_> {
    fn drop(&mut self) {
        let lengths = &mut self.uplink.state.lock().lengths;
        if let Some(own) = lengths.iter().position(|length| *length == self.length) {
            lengths.swap_remove(own);
        }
    }
}

/// A request's body, in small pieces.
pub(super) struct TrackedBody {
    body: HttpRequestBody,
    /// The rest of the frame that `body` yielded last.
    frame: Bytes,
    progress: Weak<Mutex<Progress>>,
}

impl Body for TrackedBody {
    type Data = Bytes;
    type Error = HttpError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, HttpError>>> {
        let this = &mut *self;
        while this.frame.is_empty() {
            let Some(frame) = ready!(Pin::new(&mut this.body).poll_frame(cx)) else { return Poll::Ready(None) };
            this.frame = frame?.into_data().unwrap_or_default();
        }

        let Some(progress) = this.progress.upgrade() else {
            let abandoned = std::io::Error::other("the request was abandoned");
            return Poll::Ready(Some(Err(HttpError::new(HttpErrorKind::Interrupted, abandoned))));
        };
        let piece = this.frame.split_to(this.frame.len().min(PIECE_BYTES));
        let mut progress = progress.lock();
        progress.at = Instant::now();
        progress.bytes += piece.len() as u64;
        Poll::Ready(Some(Ok(Frame::data(piece))))
    }

    fn is_end_stream(&self) -> bool {
        self.frame.is_empty() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.frame.len() as u64 + self.body.size_hint().lower())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use http_body_util::BodyExt;
    use tokio::time::sleep;

    const TIMEOUT: Duration = Duration::from_secs(10);

    fn body_of(sending: &Sending<'_>) -> TrackedBody {
        sending.body(vec![0; sending.length as usize].into())
    }

    /// After how many seconds a request stalls whose connection takes a piece after each `pause`.
    async fn stalls_after(uplink: &Uplink, length: u64, pause: Duration) -> u64 {
        let sending = uplink.begin(length);
        let mut body = body_of(&sending);
        let send = async {
            while body.frame().await.is_some() {
                if !pause.is_zero() {
                    sleep(pause).await;
                }
            }
        };
        let stalled = async {
            sending.stalled().await;
            sending.began.elapsed().as_secs()
        };
        tokio::join!(send, stalled).1
    }

    async fn upload(uplink: &Uplink, length: u64, time: Duration) {
        let sending = uplink.begin(length);
        sleep(time).await;
        sending.succeeded();
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_does_not_stall_while_its_connection_takes_pieces() {
        let last_piece_at = 63 * 9;
        let seconds = stalls_after(&Uplink::new(TIMEOUT), MIB, Duration::from_secs(9)).await;
        assert_eq!(seconds, last_piece_at + 20);
    }

    #[tokio::test(start_paused = true)]
    async fn buffered_bytes_get_their_share_of_the_link() {
        let uplink = Uplink::new(TIMEOUT);
        let _others = [MIB, 100 * MIB].map(|length| uplink.begin(length));
        for (length, seconds) in [(0, 10), (1_000, 10), (2 * MIB, 60), (16 * MIB, 180)] {
            assert_eq!(stalls_after(&uplink, length, Duration::ZERO).await, seconds, "{length} bytes");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_fast_link_gets_no_time_until_a_request_has_stalled() {
        let uplink = Uplink::new(TIMEOUT);
        upload(&uplink, 8 * MIB, Duration::from_millis(100)).await;
        // Its time is all latency.
        upload(&uplink, 1_000, Duration::from_millis(100)).await;
        assert_eq!(stalls_after(&uplink, 8 * MIB, Duration::ZERO).await, 10);
        assert_eq!(stalls_after(&uplink, 8 * MIB, Duration::ZERO).await, 90);
    }

    #[tokio::test]
    async fn a_body_ends_with_its_request() {
        let uplink = Uplink::new(TIMEOUT);
        let sending = uplink.begin(MIB);
        let mut body = body_of(&sending);
        body.frame().await.expect("a piece").expect("no error");
        assert_eq!(body.size_hint().exact(), Some(MIB - PIECE_BYTES as u64));

        drop(sending);
        assert!(body.frame().await.expect("no end").is_err());
    }
}
