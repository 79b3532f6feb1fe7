//! Questions and their answers on one stream, told apart by numbers.

use crate::error::{CallError, Lost, NotSent, Outcome, SendError, Unanswered};
use crate::handler::{ForwardReply, ForwardRequest, Handler, Remote};
use crate::inbox::Inbox;
use crate::outbox::Outbox;
use crate::tasks::Tasks;
use crate::version::VERSION_OF_PARTS;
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

/// No call is given more time than this, whatever was asked for.
const CALL_TIME_MAX: Duration = Duration::from_secs(24 * 3600);
/// gRPC's code of an internal error.
const CODE_INTERNAL: u32 = 13;
/// A longer answer is sent in parts of this size, so that it fits into messages and others get their turn.
const PART_BYTES: usize = 1 << 20;
/// The most bytes of an answer: what a message of gRPC may have.
const ANSWER_BYTES_MAX: usize = i32::MAX as usize;

type Answer = Result<(Vec<Bytes>, Forwarded), Lost>;

/// The asking end.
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
    answer: oneshot::Sender<Answer>,
    /// What came of it.
    parts: Vec<Bytes>,
}

impl Caller {
    pub(crate) fn new(outbox: Arc<Outbox>, message_bytes_max: usize) -> Self {
        Self { outbox, message_bytes_max, table: Mutex::new(Table { next_id: 1, waiting: HashMap::new(), lost: None }) }
    }

    /// Sends a client's request on, once, and waits for what becomes of it.
    pub(crate) async fn forward(&self, request: Box<ForwardRequest>) -> Result<Outcome, CallError> {
        let deadline = request.deadline;
        let (mut call, mut answer) = Call::register(self)?;
        let offset = match self.send(call.id, *request)? {
            Sent::At(offset) => offset,
            // Seldom: not part of every call's future.
            Sent::Full(message) => Box::pin(self.send_later(message, deadline)).await?,
        };
        call.sent = true;
        let answered = match timeout_at(deadline, &mut answer).await {
            // It is done in time, and the answer on its way.
            Err(_) if self.has_begun(call.id) => Ok(answer.await),
            answered => answered,
        };
        match answered {
            Err(_) => Err(Unanswered::Deadline.into()),
            // The table is gone, which is the same as its end.
            Ok(Err(_)) => Err(Unanswered::Lost(Lost::Closed("the connection was dropped".into())).into()),
            Ok(Ok(Err(lost))) => {
                call.sent = false;
                if self.outbox.is_taken(offset) {
                    Err(Unanswered::Lost(lost).into())
                } else {
                    Err(NotSent::Lost(lost).into())
                }
            }
            Ok(Ok(Ok((mut parts, forwarded)))) => {
                call.sent = false;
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
                    None => Err(Unanswered::Malformed.into()),
                }
            }
        }
    }

    /// Sends a call for the first time, unless there is no room for it now.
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

    /// Sends a call once there is room for it.
    async fn send_later(&self, mut message: CallRequest, deadline: Instant) -> Result<u64, NotSent> {
        loop {
            // Not late enough to tell: the next try does.
            let _ = timeout_at(deadline, self.outbox.room()).await;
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

    /// Whether the answer came, or a part of it.
    fn has_begun(&self, id: u64) -> bool {
        self.table.lock().waiting.get(&id).is_none_or(|waiting| !waiting.parts.is_empty())
    }

    /// Hands out the answers as they come, until the stream ends.
    pub(crate) async fn receive(&self, inbox: &mut Inbox) -> Lost {
        loop {
            match inbox.next::<CallResponse>().await {
                Ok(Some(CallResponse { id, kind: Some(call_response::Kind::Forwarded(forwarded)) })) => {
                    let waiting = self.table.lock().waiting.remove(&id);
                    if let Some(Waiting { answer, parts }) = waiting {
                        // Refused by a call that was just given up.
                        let _ = answer.send(Ok((parts, forwarded)));
                    }
                }
                Ok(Some(CallResponse { id, kind: Some(call_response::Kind::Part(part)) })) => {
                    if let Some(waiting) = self.table.lock().waiting.get_mut(&id) {
                        if part.len() != PART_BYTES || waiting.parts.len() >= ANSWER_BYTES_MAX / PART_BYTES {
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

    /// The connection is about to end: no call leaves any more, while answers may still come. One that was taken now would
    /// count as sent, and might never leave.
    pub(crate) fn freeze(&self, lost: &Lost) {
        self.outbox.freeze();
        self.table.lock().lost.get_or_insert_with(|| lost.clone());
    }

    /// The connection is gone: nobody will be answered any more.
    pub(crate) fn close(&self, lost: &Lost) {
        // Closed first: what was not taken by now never will be.
        self.outbox.close();
        let waiting = {
            let mut table = self.table.lock();
            table.lost.get_or_insert_with(|| lost.clone());
            std::mem::take(&mut table.waiting)
        };
        for (_, waiting) in waiting {
            let _ = waiting.answer.send(Err(lost.clone()));
        }
    }
}

/// What came of a try to send a call.
enum Sent {
    /// It is in the outbox, at this offset.
    At(u64),
    /// There is no room for it yet.
    Full(CallRequest),
}

/// One call under way. Dropped before its answer came, it tells the other end.
struct Call<'a> {
    caller: &'a Caller,
    id: u64,
    sent: bool,
}

impl<'a> Call<'a> {
    fn register(caller: &'a Caller) -> Result<(Self, oneshot::Receiver<Answer>), NotSent> {
        let (answer, receive) = oneshot::channel();
        let mut table = caller.table.lock();
        if let Some(lost) = &table.lost {
            return Err(NotSent::Lost(lost.clone()));
        }
        let id = table.next_id;
        table.next_id += 1;
        table.waiting.insert(id, Waiting { answer, parts: vec![] });
        Ok((Self { caller, id, sent: false }, receive))
    }
}

impl Drop for Call<'_> {
    fn drop(&mut self) {
        let was_waiting = self.caller.table.lock().waiting.remove(&self.id).is_some();
        if self.sent && was_waiting {
            // Without room for it the other end goes on until the call's deadline, which it knows.
            let _ = self
                .caller
                .outbox
                .push(&CallRequest { id: self.id, kind: Some(call_request::Kind::Cancel(Cancel {})) });
        }
    }
}

/// The answering end: what is under way for one other node.
pub(crate) struct Answering {
    pub(crate) remote: Arc<Remote>,
    pub(crate) handler: Arc<dyn Handler>,
    pub(crate) outbox: Arc<Outbox>,
    pub(crate) tasks: Arc<Tasks>,
    calls_max: usize,
    calls_bytes_max: usize,
    running: Mutex<Running>,
    fewer: Notify,
    /// One long answer is sent at a time: the other end has no more than the beginnings of others.
    long: AsyncMutex<()>,
}

/// Calls under way, by their numbers.
#[derive(Default)]
struct Running {
    calls: HashMap<u64, (AbortHandle, usize)>,
    /// Of all of them.
    bytes: usize,
}

impl Running {
    /// False: there is one of that number.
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

impl Answering {
    /// `limits`: calls that run at a time, and their bytes.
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
            fewer: Notify::new(),
            long: AsyncMutex::new(()),
        })
    }

    /// Takes questions until the stream ends.
    pub(crate) async fn serve(self: Arc<Self>, mut inbox: Inbox) -> Lost {
        loop {
            // Further questions wait in the connection: its window holds the other end up.
            while self.is_full() {
                self.fewer.notified().await;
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
                    // Answered already, if it is not there.
                    if let Some(running) = self.running.lock().remove(request.id) {
                        running.abort();
                    }
                    self.fewer.notify_one();
                }
                None => return Lost::Malformed("a request of unknown kind".to_owned()),
            }
        }
    }

    fn is_full(&self) -> bool {
        let running = self.running.lock();
        running.calls.len() >= self.calls_max || running.bytes >= self.calls_bytes_max
    }

    fn begin(self: &Arc<Self>, id: u64, forward: Forward) -> Result<(), Lost> {
        let bytes = forward.encoded_len();
        let time = Duration::from_micros(forward.timeout_us).min(CALL_TIME_MAX);
        let request = ForwardRequest {
            path: forward.path,
            body: forward.body,
            deadline: Instant::now() + time,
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
                // Given up: nobody waits for the answer.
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
                ForwardReply::Answer(bytes) => this.begin_answer(id, bytes).await.map(forwarded::Outcome::Answer),
                ForwardReply::Status(status) => Some(forwarded::Outcome::Status(status)),
                ForwardReply::NotRun(why) => Some(forwarded::Outcome::NotRun(why)),
            };
            if outcome.is_some() {
                this.answer(id, Forwarded { outcome }).await;
            }
            this.running.lock().remove(id);
            this.fewer.notify_one();
        }));
        Ok(())
    }

    /// Sends all of a long answer but its end, which is to follow in the answer's own message. `None`: nobody waits for it any
    /// more. What is longer than may be, or goes to a node that knows no parts, is left whole, and told to be too large.
    async fn begin_answer(&self, id: u64, mut answer: Bytes) -> Option<Bytes> {
        let mut turn = None;
        while (PART_BYTES + 1..=ANSWER_BYTES_MAX).contains(&answer.len()) && self.remote.version >= VERSION_OF_PARTS {
            let part = CallResponse { id, kind: Some(call_response::Kind::Part(answer.split_to(PART_BYTES))) };
            if !self.running.lock().calls.contains_key(&id) {
                return None;
            }
            self.outbox.push_wait(&part).await.ok()?;
            if turn.is_none() {
                // After the first part: by that the other end knows in time that it is done.
                turn = Some(self.long.lock().await);
            }
        }
        Some(answer)
    }

    async fn answer(&self, id: u64, forwarded: Forwarded) {
        let response = CallResponse { id, kind: Some(call_response::Kind::Forwarded(forwarded)) };
        match self.outbox.push_wait(&response).await {
            Ok(_) => {}
            // The connection is gone, and with it the one that asked.
            Err(SendError::Closed) => {}
            Err(error) => {
                let status = CallStatus {
                    code: CODE_INTERNAL,
                    message: format!("netsy: the response cannot be forwarded: {error}"),
                    ..CallStatus::default()
                };
                let outcome = Some(forwarded::Outcome::Status(status));
                let response = CallResponse { id, kind: Some(call_response::Kind::Forwarded(Forwarded { outcome })) };
                // Small: only refused if the connection is gone.
                let _ = self.outbox.push_wait(&response).await;
            }
        }
    }
}
