//! Forwarded requests and their responses, multiplexed on one stream by call ID.

use crate::error::{CallError, Lost, NoResponse, NotSent, Outcome, SendError};
use crate::handler::{ForwardReply, ForwardRequest, Handler, Remote};
use crate::inbox::Inbox;
use crate::outbox::Outbox;
use crate::tasks::Tasks;
use bytes::Bytes;
use futures::FutureExt;
use futures::future::{AbortHandle, Abortable};
use netsy_api::peer::{
    CallRequest, CallResponse, CallStatus, Cancel, Forward, Forwarded, call_request, call_response, forwarded,
};
use parking_lot::Mutex;
use prost::Message as _;
use std::collections::HashMap;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Mutex as AsyncMutex, Notify, oneshot};
use tokio::time::{Instant, timeout_at};

/// The upper bound on a call's timeout, whatever the caller requested.
const CALL_TIME_MAX: Duration = Duration::from_secs(24 * 3600);
/// gRPC's `INTERNAL` status code.
const CODE_INTERNAL: u32 = 13;
/// A larger response is sent in parts of this size, so that it fits the message limit and does not block other calls.
const PART_BYTES: usize = 1 << 20;
/// The maximum size of a response, which is gRPC's message limit.
const RESPONSE_BYTES_MAX: usize = i32::MAX as usize;

type CallResult = Result<(Vec<Bytes>, Forwarded), Lost>;

/// The client side of the call stream.
pub(crate) struct Caller {
    outbox: Arc<Outbox>,
    message_bytes_max: usize,
    table: Mutex<Table>,
}

struct Table {
    next_id: u64,
    waiting: HashMap<u64, Waiting>,
    lost: Option<Lost>,
}

struct Waiting {
    response: oneshot::Sender<CallResult>,
    /// The parts of the response received so far.
    parts: Vec<Bytes>,
}

impl Caller {
    pub(crate) fn new(outbox: Arc<Outbox>, message_bytes_max: usize) -> Self {
        Self { outbox, message_bytes_max, table: Mutex::new(Table { next_id: 1, waiting: HashMap::new(), lost: None }) }
    }

    /// Forwards a client's request at most once, and waits for the outcome.
    pub(crate) async fn forward(&self, request: Box<ForwardRequest>) -> Result<Outcome, CallError> {
        let deadline = request.deadline;
        let (mut call, mut response) = Call::register(self)?;
        let offset = match self.send(call.id, *request)? {
            Sent::At(offset) => offset,
            // This case is rare, so box it to keep every call's future small.
            Sent::Full(message) => Box::pin(self.send_later(message, deadline)).await?,
        };
        call.cancels_on_drop = true;

        let received = match timeout_at(deadline, &mut response).await {
            Ok(received) => received,
            // The request finished in time, and its response is still arriving.
            Err(_) if self.response_started(call.id) => response.await,
            Err(_) => return Err(NoResponse::Deadline.into()),
        };
        let Ok(result) = received else {
            // The sender was dropped with the call table, so the connection has ended.
            return Err(NoResponse::Lost(Lost::Closed("the connection was dropped".into())).into());
        };
        call.cancels_on_drop = false;

        let (mut parts, forwarded) = match result {
            Ok(response) => response,
            Err(lost) if self.outbox.is_taken(offset) => return Err(NoResponse::Lost(lost).into()),
            Err(lost) => return Err(NotSent::Lost(lost).into()),
        };
        match forwarded.outcome {
            Some(forwarded::Outcome::Answer(last)) if parts.is_empty() => {
                Ok(Outcome::Answer { begin: last, rest: parts })
            }
            Some(forwarded::Outcome::Answer(last)) => {
                parts.push(last);
                Ok(Outcome::Answer { begin: parts.remove(0), rest: parts })
            }
            Some(forwarded::Outcome::Status(status)) => Ok(Outcome::Status(status)),
            Some(forwarded::Outcome::NotRun(why)) => Err(NotSent::NotRun(why).into()),
            None => Err(NoResponse::Malformed.into()),
        }
    }

    /// Queues a new call, unless the outbox is full.
    fn send(&self, id: u64, request: ForwardRequest) -> Result<Sent, NotSent> {
        let deadline = request.deadline;
        let forward = Forward {
            path: request.path,
            body: request.body,
            timeout_us: 0,
            client: request.client,
            require_leader: request.require_leader,
            token: request.token,
            trace: request.trace,
        };
        self.try_send(CallRequest { id, kind: Some(call_request::Kind::Forward(forward)) }, deadline)
    }

    /// Queues a call once the outbox has space.
    async fn send_later(&self, mut message: CallRequest, deadline: Instant) -> Result<u64, NotSent> {
        loop {
            // `try_send` reports an expired deadline.
            let _ = timeout_at(deadline, self.outbox.wait_for_space()).await;
            match self.try_send(message, deadline)? {
                Sent::At(offset) => return Ok(offset),
                Sent::Full(again) => message = again,
            }
        }
    }

    fn try_send(&self, mut message: CallRequest, deadline: Instant) -> Result<Sent, NotSent> {
        let left = deadline.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return Err(NotSent::Deadline);
        }
        let mut bytes = 0;
        if let Some(call_request::Kind::Forward(forward)) = &mut message.kind {
            forward.timeout_us = left.as_micros().min(u128::from(u64::MAX)) as u64;
            bytes = forward.body.len();
        }
        match self.outbox.push(&message) {
            Ok(offset) => Ok(Sent::At(offset)),
            Err(SendError::Full) => Ok(Sent::Full(message)),
            Err(SendError::TooLarge) => Err(NotSent::TooLarge { bytes, max: self.message_bytes_max }),
            Err(SendError::Closed) => Err(self.not_sent()),
        }
    }

    fn not_sent(&self) -> NotSent {
        self.table.lock().lost.clone().map_or(NotSent::NotConnected, NotSent::Lost)
    }

    /// Whether at least a part of the response has arrived.
    fn response_started(&self, id: u64) -> bool {
        self.table.lock().waiting.get(&id).is_none_or(|waiting| !waiting.parts.is_empty())
    }

    /// Dispatches responses to their calls until the stream ends.
    pub(crate) async fn receive(&self, inbox: &mut Inbox) -> Lost {
        loop {
            match inbox.next::<CallResponse>().await {
                Ok(Some(CallResponse { id, kind: Some(call_response::Kind::Forwarded(forwarded)) })) => {
                    let waiting = self.table.lock().waiting.remove(&id);
                    if let Some(Waiting { response, parts }) = waiting {
                        // This fails if the call was just cancelled.
                        let _ = response.send(Ok((parts, forwarded)));
                    }
                }
                Ok(Some(CallResponse { id, kind: Some(call_response::Kind::Part(part)) })) => {
                    if let Some(waiting) = self.table.lock().waiting.get_mut(&id) {
                        if part.len() != PART_BYTES || waiting.parts.len() >= RESPONSE_BYTES_MAX / PART_BYTES {
                            let parts = waiting.parts.len();
                            return Lost::Malformed(format!("a part of {} bytes after {parts} others", part.len()));
                        }
                        waiting.parts.push(part);
                    }
                }
                Ok(Some(CallResponse { kind: None, .. })) => {
                    return Lost::Malformed("a response of unknown kind".to_owned());
                }
                Ok(None) => return Lost::Broken("the peer closed its response stream".to_owned()),
                Err(lost) => return lost,
            }
        }
    }

    /// Stops sending calls because the connection is about to close. Responses may still arrive. A call that HTTP/2
    /// took now would count as sent, although it might never leave this node.
    pub(crate) fn freeze(&self, lost: &Lost) {
        self.outbox.freeze();
        self.table.lock().lost.get_or_insert_with(|| lost.clone());
    }

    /// Fails all pending calls after the connection has closed.
    pub(crate) fn close(&self, lost: &Lost) {
        // Close the outbox first, so that `is_taken` is final when the callers check it.
        self.outbox.close();
        let waiting = {
            let mut table = self.table.lock();
            table.lost.get_or_insert_with(|| lost.clone());
            std::mem::take(&mut table.waiting)
        };
        for (_, waiting) in waiting {
            let _ = waiting.response.send(Err(lost.clone()));
        }
    }
}

/// The result of an attempt to queue a call.
enum Sent {
    /// It is in the outbox, at this offset.
    At(u64),
    /// The outbox is full.
    Full(CallRequest),
}

/// A call in flight. Dropping it before the response arrives cancels it on the peer.
struct Call<'a> {
    caller: &'a Caller,
    id: u64,
    cancels_on_drop: bool,
}

impl<'a> Call<'a> {
    fn register(caller: &'a Caller) -> Result<(Self, oneshot::Receiver<CallResult>), NotSent> {
        let (response, receive) = oneshot::channel();
        let mut table = caller.table.lock();
        if let Some(lost) = &table.lost {
            return Err(NotSent::Lost(lost.clone()));
        }
        let id = table.next_id;
        table.next_id += 1;
        table.waiting.insert(id, Waiting { response, parts: vec![] });
        Ok((Self { caller, id, cancels_on_drop: false }, receive))
    }
}

impl Drop for Call<'_> {
    fn drop(&mut self) {
        let was_waiting = self.caller.table.lock().waiting.remove(&self.id).is_some();
        if self.cancels_on_drop && was_waiting {
            // If the outbox is full, the peer continues until the call's deadline, which it knows.
            let _ = self
                .caller
                .outbox
                .push(&CallRequest { id: self.id, kind: Some(call_request::Kind::Cancel(Cancel {})) });
        }
    }
}

/// The server side of the call stream: runs the calls of one peer.
pub(crate) struct CallServer {
    pub(crate) remote: Arc<Remote>,
    pub(crate) handler: Arc<dyn Handler>,
    pub(crate) outbox: Arc<Outbox>,
    pub(crate) tasks: Arc<Tasks>,
    calls_max: usize,
    calls_bytes_max: usize,
    running: Mutex<Running>,
    call_ended: Notify,
    /// Serializes multi-part responses, so that the peer buffers at most the first part of any other.
    multipart: AsyncMutex<()>,
}

/// The running calls, by ID.
#[derive(Default)]
struct Running {
    calls: HashMap<u64, (AbortHandle, usize)>,
    /// The total size of their requests.
    bytes: usize,
}

impl Running {
    /// Returns false if a call with that ID is already running.
    fn insert(&mut self, id: u64, abort: AbortHandle, bytes: usize) -> bool {
        self.bytes += bytes;
        self.calls.insert(id, (abort, bytes)).is_none()
    }

    fn remove(&mut self, id: u64) -> Option<AbortHandle> {
        let (abort, bytes) = self.calls.remove(&id)?;
        self.bytes -= bytes;
        Some(abort)
    }
}

impl CallServer {
    /// The last argument bounds the number of concurrent calls and their total request size.
    pub(crate) fn new(
        remote: Arc<Remote>,
        handler: Arc<dyn Handler>,
        outbox: Arc<Outbox>,
        tasks: Arc<Tasks>,
        (calls_max, calls_bytes_max): (usize, usize),
    ) -> Arc<Self> {
        Arc::new(Self {
            remote,
            handler,
            outbox,
            tasks,
            calls_max,
            calls_bytes_max,
            running: Mutex::default(),
            call_ended: Notify::new(),
            multipart: AsyncMutex::new(()),
        })
    }

    /// Accepts requests until the stream ends.
    pub(crate) async fn serve(self: Arc<Self>, mut inbox: Inbox) -> Lost {
        loop {
            // Backpressure: further requests stay unread, so flow control blocks the peer.
            while self.is_full() {
                self.call_ended.notified().await;
            }

            let request = match inbox.next::<CallRequest>().await {
                Ok(Some(request)) => request,
                Ok(None) => return Lost::Broken("the peer closed its request stream".to_owned()),
                Err(lost) => return lost,
            };

            match request.kind {
                Some(call_request::Kind::Forward(forward)) => {
                    if let Err(lost) = self.begin(request.id, forward) {
                        return lost;
                    }
                }
                Some(call_request::Kind::Cancel(_)) => {
                    // A call that is not running has already finished.
                    if let Some(running) = self.running.lock().remove(request.id) {
                        running.abort();
                    }
                    self.call_ended.notify_one();
                }
                None => return Lost::Malformed("a request of unknown kind".to_owned()),
            }
        }
    }

    fn is_full(&self) -> bool {
        let running = self.running.lock();
        running.calls.len() >= self.calls_max || running.bytes >= self.calls_bytes_max
    }

    /// Starts a task that handles the forwarded request and sends its response. Fails if call `id` is already running.
    /// The handler must enforce the deadline.
    fn begin(self: &Arc<Self>, id: u64, forward: Forward) -> Result<(), Lost> {
        let bytes = forward.encoded_len();
        let timeout = Duration::from_micros(forward.timeout_us).min(CALL_TIME_MAX);
        let request = ForwardRequest {
            path: forward.path,
            body: forward.body,
            deadline: Instant::now() + timeout,
            client: forward.client,
            require_leader: forward.require_leader,
            token: forward.token,
            trace: forward.trace,
        };

        let (abort, registration) = AbortHandle::new_pair();
        if !self.running.lock().insert(id, abort, bytes) {
            return Err(Lost::Malformed(format!("call {id} was started twice")));
        }

        let this = self.clone();
        let work = AssertUnwindSafe(async move { this.handler.forward(&this.remote, request).await }).catch_unwind();
        let work = netsy_runtime::schedulable(Abortable::new(work, registration));
        let this = self.clone();

        self.tasks.spawn(Box::pin(async move {
            let reply = match work.await {
                // The call was cancelled.
                Err(_) => return,
                Ok(Ok(reply)) => reply,
                Ok(Err(_)) => {
                    tracing::error!(
                        event = "forwarded_request_panicked",
                        peer = %this.remote.node_id,
                        "a handler of a forwarded request panicked: please report this"
                    );
                    ForwardReply::Status(CallStatus {
                        code: CODE_INTERNAL,
                        message: "netsy: internal error: the handler panicked".to_owned(),
                        ..CallStatus::default()
                    })
                }
            };

            let outcome = match reply {
                ForwardReply::Answer(bytes) => this.send_parts(id, bytes).await.map(forwarded::Outcome::Answer),
                ForwardReply::Status(status) => Some(forwarded::Outcome::Status(status)),
                ForwardReply::NotRun(why) => Some(forwarded::Outcome::NotRun(why)),
            };
            if outcome.is_some() {
                this.respond(id, Forwarded { outcome }).await;
            }

            this.running.lock().remove(id);
            this.call_ended.notify_one();
        }));
        Ok(())
    }

    /// Sends all but the last part of a large response, and returns that part for the final message.
    ///
    /// Returns `None` if the call was cancelled or the connection closed. A response above `RESPONSE_BYTES_MAX`
    /// is returned whole, and fails later if it exceeds the message limit.
    async fn send_parts(&self, id: u64, mut response: Bytes) -> Option<Bytes> {
        let mut turn = None;
        while (PART_BYTES + 1..=RESPONSE_BYTES_MAX).contains(&response.len()) {
            let part = CallResponse { id, kind: Some(call_response::Kind::Part(response.split_to(PART_BYTES))) };
            if !self.running.lock().calls.contains_key(&id) {
                return None;
            }
            self.outbox.push_wait(&part).await.ok()?;
            if turn.is_none() {
                // Lock only after the first part, which shows the peer that the request finished before its deadline.
                turn = Some(self.multipart.lock().await);
            }
        }
        Some(response)
    }

    async fn respond(&self, id: u64, forwarded: Forwarded) {
        let response = CallResponse { id, kind: Some(call_response::Kind::Forwarded(forwarded)) };
        match self.outbox.push_wait(&response).await {
            Ok(_) => {}
            // The connection has closed, so no caller is waiting.
            Err(SendError::Closed) => {}
            Err(error) => {
                let status = CallStatus {
                    code: CODE_INTERNAL,
                    message: format!("netsy: the response cannot be forwarded: {error}"),
                    ..CallStatus::default()
                };
                let outcome = Some(forwarded::Outcome::Status(status));
                let response = CallResponse { id, kind: Some(call_response::Kind::Forwarded(Forwarded { outcome })) };
                // This message is small, so it fails only if the connection has closed.
                let _ = self.outbox.push_wait(&response).await;
            }
        }
    }
}
