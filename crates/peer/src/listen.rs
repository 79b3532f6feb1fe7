//! Accepts the connections of other nodes.

use crate::calls::Caller;
use crate::connection::{
    Accept, CONNECTION_WINDOW_BYTES, Driver, FRAME_BYTES_MAX, HEADER_BYTES_MAX, Io, KeepaliveTimes, SEND_BUFFER_BYTES,
    STREAM_WINDOW_BYTES, STREAMS_MAX,
};
use crate::error::Lost;
use crate::handler::Direction;
use crate::hub::Hub;
use crate::inbox::Inbox;
use crate::link::{
    CALLS_PATH, CLUSTER_UID_HEADER, ClientSide, DESCRIBE_PATH, Link, PROBE_PATH, REPLICATE_PATH, REVERSE_CALLS_PATH,
    REVERSE_REPLICATE_PATH, SESSION_PATH, Streams, send_response_headers,
};
use crate::member_list;
use crate::outbox::{Half, Outbox, pump};
use crate::replicate::{Body, ReplicaStream};
use crate::reverse::{Offer, Offers};
use crate::session::{no_hello, receive, stopping, validate_hello};
use crate::socket::prepare;
use crate::tasks::Tasks;
use crate::traffic::Counted;
use crate::wire::Wire;
use bytes::Bytes;
use futures::FutureExt;
use h2::server::SendResponse;
use h2::{Reason, RecvStream};
use http::{Request, Response};
use netsy_api::ids::ClusterIdentity;
use netsy_api::peer::{Refusal, SessionFrame, refusal, session_frame};
use netsy_net::tls::PeerTls;
use netsy_net::{Connection, Identity, Listeners, LogRateLimit, PendingHandshake, PendingHandshakes, Socket};
use parking_lot::Mutex;
use std::future::{Future, poll_fn};
use std::io;
use std::net::SocketAddr;
use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::task::Poll;
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

/// Delay after a failed accept, which usually means a lack of file descriptors or memory.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// Accepts connections until this node stops, then waits for them to close.
pub(crate) async fn run(hub: Arc<Hub>, listeners: Listeners) {
    let mut stopping = hub.stopping.subscribe();
    let mut connections = JoinSet::new();
    let pending_handshakes = PendingHandshakes::default();
    let full_log_limit = LogRateLimit::default();

    loop {
        let accepted = tokio::select! {
            biased;
            _ = stopping.wait_for(Option::is_some) => break,
            Some(ended) = connections.join_next(), if !connections.is_empty() => {
                log_panic(ended);
                continue;
            }
            // Above the cap, a dismissed connection has yet to release its descriptor.
            accepted = listeners.accept(), if connections.len() <= hub.config.connections_max => accepted,
        };

        match accepted {
            Ok(connection) => {
                let addr = connection.remote;
                let is_full = connections.len() >= hub.config.connections_max;
                let refused = is_full && !pending_handshakes.evict_oldest();
                if is_full && let Some(not_logged) = full_log_limit.allow() {
                    tracing::warn!(
                        event = "peer_connections_full",
                        %addr,
                        connections_max = hub.config.connections_max,
                        refused,
                        not_logged,
                        "too many peer connections are open"
                    );
                }

                if !refused {
                    connections.spawn(netsy_runtime::schedulable(serve(
                        hub.clone(),
                        connection,
                        pending_handshakes.add(),
                    )));
                }
            }
            Err(error) => {
                tracing::warn!(event = "peer_accept_failed", %error, "cannot accept peer connections");
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }

    drop(listeners);
    // Evict unfinished handshakes, or shutdown would wait for their timeout.
    while pending_handshakes.evict_oldest() {}
    while let Some(ended) = connections.join_next().await {
        log_panic(ended);
    }
}

fn log_panic(ended: Result<(), tokio::task::JoinError>) {
    if ended.is_err_and(|error| error.is_panic()) {
        // The panic's own log line has its message.
        tracing::error!(
            event = "peer_task_panicked",
            "a peer connection's task panicked; other connections are unaffected: please report this"
        );
    }
}

async fn serve(hub: Arc<Hub>, connection: Connection, pending: PendingHandshake) {
    let addr = connection.remote;
    let deadline = Instant::now() + hub.config.greeting_timeout;
    let handshaken = tokio::select! {
        biased;
        handshaken = timeout_at(deadline, accept_handshake(&hub, connection)) => handshaken,
        () = pending.evicted() => Ok(Err(io::Error::other("evicted by a newer connection"))),
    };

    let is_stopping = hub.stopping.borrow().is_some();
    match handshaken {
        Err(_) => tracing::debug!(%addr, "a connection to the peer port did not complete its handshake in time"),
        Ok(Err(_)) if is_stopping => {
            tracing::debug!(%addr, "a connection to the peer port did not complete its handshake before shutdown")
        }
        // In etcd mode, tools and health checks that were written for etcd connect to this port.
        Ok(Err(error)) if is_not_http2(&error) && hub.tls.as_ref().is_some_and(PeerTls::is_by_url) => {
            tracing::debug!(%addr, %error, "a connection to the peer port did not speak HTTP/2");
        }
        Ok(Err(error)) => {
            if let Some(not_logged) = hub.refusals.allow() {
                tracing::warn!(
                    event = "peer_connection_refused",
                    %addr,
                    %error,
                    not_logged,
                    "a connection to the peer port was refused"
                );
            }
        }
        // It was no peer's connection, and is finished.
        Ok(Ok(None)) => {}
        Ok(Ok(Some(handshaken))) => drive(hub, handshaken, addr, deadline, pending).await,
    }
}

fn is_not_http2(error: &io::Error) -> bool {
    error.get_ref().is_some_and(|cause| cause.is::<h2::Error>())
}

/// What the failure of a stream ends.
#[derive(PartialEq, Eq)]
enum OnFailure {
    EndConnection,
    EndStream,
}

type Handshaken = (Wire<Socket>, h2::server::Connection<Wire<Socket>, Bytes>, Option<Identity>);

/// Runs the TLS and HTTP/2 handshakes. Returns `None` for a connection that was no peer's and is finished.
async fn accept_handshake(hub: &Hub, connection: Connection) -> io::Result<Option<Handshaken>> {
    prepare(&connection.stream, hub.config.keepalive_after + hub.config.keepalive_timeout)?;
    let (mut socket, identity) = match &hub.tls {
        None => (Socket::Plain(connection.stream), None),
        Some(tls) => tls.accept(connection, &hub.dialed_addresses()).await?,
    };

    // In etcd mode, the first byte tells an HTTP/1 request for the member list from a peer's HTTP/2 preface.
    let mut first_byte = None;
    if hub.tls.as_ref().is_some_and(PeerTls::is_by_url) {
        match socket.read_u8().await {
            Ok(member_list::FIRST_BYTE) => {
                if let Err(error) = member_list::respond(socket, &*hub.handler).await {
                    tracing::debug!(%error, "an HTTP/1 request to the peer port failed");
                }
                return Ok(None);
            }
            Ok(byte) => first_byte = Some(byte),
            Err(error) => {
                tracing::debug!(%error, "a connection to the peer port ended before its first byte");
                return Ok(None);
            }
        }
    }

    let wire = Wire::new(socket).starting_with(first_byte);
    let mut builder = h2::server::Builder::new();
    builder
        .initial_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_frame_size(FRAME_BYTES_MAX)
        .max_send_buffer_size(SEND_BUFFER_BYTES)
        .max_header_list_size(HEADER_BYTES_MAX)
        .max_concurrent_streams(STREAMS_MAX);

    let mut handshake = pin!(builder.handshake::<_, Bytes>(wire.clone()));
    let drained = wire.clone();
    let h2 = poll_fn(move |cx| {
        let result = handshake.as_mut().poll(cx);
        match drained.poll_drain(cx) {
            Poll::Ready(Err(error)) => Poll::Ready(Err(error)),
            _ => result.map(|r| r.map_err(io::Error::other)),
        }
    })
    .await?;
    Ok(Some((wire, h2, identity)))
}

/// Serves an accepted HTTP/2 connection until it ends. `deadline` and eviction apply only until a Hello is accepted.
async fn drive(
    hub: Arc<Hub>,
    (wire, h2, identity): Handshaken,
    addr: SocketAddr,
    deadline: Instant,
    pending: PendingHandshake,
) {
    let tasks = Tasks::new();
    let session = Outbox::new(hub.config.backlog_bytes_max, hub.config.message_bytes_max);
    let accepting = Arc::new(Accepting {
        hub: hub.clone(),
        tasks: tasks.clone(),
        session: session.clone(),
        counted: wire.counted(),
        identity,
        addr,
        deadline,
        pending,
        state: Mutex::new(State::default()),
    });

    let accept: Accept = {
        let accepting = accepting.clone();
        Box::new(move |request, respond| accepting.accept(request, respond))
    };
    let times = KeepaliveTimes { after: hub.config.keepalive_after, timeout: hub.config.keepalive_timeout };
    let driver = Driver::new(Io::Server(h2), wire, tasks.clone(), Some(accept), session, times, None);

    tasks.spawn(Box::pin({
        let accepting = accepting.clone();
        async move {
            tokio::time::sleep_until(deadline).await;
            if accepting.state.lock().link.is_none() {
                accepting.tasks.end(Lost::Closed("timed out waiting for Hello".into()));
            }
        }
    }));

    let before_close = {
        let accepting = accepting.clone();
        move |lost: &Lost| {
            if let Some(link) = &accepting.state.lock().link {
                link.stop_calls(lost);
            }
        }
    };
    let ended = tokio::select! {
        biased;
        ended = AssertUnwindSafe(driver.run(before_close)).catch_unwind() => ended,
        // Skip the graceful close, which takes time.
        () = accepting.pending.evicted() => Ok(evicted()),
    };
    let lost = match ended {
        Ok(lost) => lost,
        Err(_) => {
            tracing::error!(
                event = "peer_connection_panicked",
                %addr,
                "a peer connection's task panicked: please report this"
            );
            Lost::Closed("a panic in its task, which is a bug".into())
        }
    };

    // Dropping the state also fails whoever waits for an offer.
    let State { link, .. } = std::mem::take(&mut *accepting.state.lock());
    match link {
        Some(link) => {
            tracing::info!(
                event = "peer_incoming_ended",
                peer = %link.remote.node_id,
                %addr,
                %lost,
                "connection of another node ended"
            );
            hub.down(&link, lost);
        }
        None => tracing::debug!(%addr, %lost, "a connection to the peer port ended before a Hello was accepted"),
    }
}

fn evicted() -> Lost {
    Lost::Closed("evicted by a newer connection before its Hello".into())
}

/// One accepted connection.
struct Accepting {
    hub: Arc<Hub>,
    tasks: Arc<Tasks>,
    session: Arc<Outbox>,
    counted: Counted,
    identity: Option<Identity>,
    addr: SocketAddr,
    deadline: Instant,
    /// Keeps the connection evictable until its Hello is accepted.
    pending: PendingHandshake,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    has_session: bool,
    has_calls: bool,
    link: Option<Arc<Link>>,
    /// Set once the peer has opened the stream for this node's calls.
    offers: Option<mpsc::Sender<Offer>>,
}

impl Accepting {
    /// Starts serving a stream that the peer opened.
    fn accept(self: &Arc<Self>, request: Request<RecvStream>, mut respond: SendResponse<Bytes>) {
        let (head, body) = request.into_parts();
        let path = head.uri.path();
        if path == REVERSE_REPLICATE_PATH {
            // The dialer offers this stream in advance. It is kept until this node follows that peer.
            return self.keep_offer(Offer { body, respond });
        }

        let inbox = Inbox::new(body, self.hub.config.message_bytes_max);
        if path == SESSION_PATH {
            if std::mem::replace(&mut self.state.lock().has_session, true) {
                return respond.send_reset(Reason::REFUSED_STREAM);
            }
            let Some(()) = self.open(&mut respond, self.session.clone(), OnFailure::EndConnection) else { return };
            let this = self.clone();
            let cluster_uid = head.headers.get(CLUSTER_UID_HEADER).and_then(|uid| uid.to_str().ok()?.parse().ok());
            self.tasks.spawn(Box::pin(async move { this.session(inbox, cluster_uid).await }));
            return;
        }
        if path == DESCRIBE_PATH {
            let handler = &self.hub.handler;
            let is_probe = head.uri.path_and_query().is_some_and(|target| target.as_str() == PROBE_PATH);
            let description = if is_probe { handler.describe_for_probe() } else { handler.describe() };
            // An error means that the caller has given up.
            let _ =
                respond.send_response(Response::new(()), false).and_then(|mut send| send.send_data(description, true));
            return;
        }
        // No other stream is served before the handshake is complete.
        let Some(link) = self.state.lock().link.clone() else {
            return respond.send_reset(Reason::REFUSED_STREAM);
        };
        let config = &self.hub.config;
        let is_log = path == REPLICATE_PATH;
        let message_bytes_max = if is_log { config.log_message_bytes_max } else { config.message_bytes_max };
        let outbox = Outbox::new(config.backlog_bytes_max, message_bytes_max);
        match path {
            CALLS_PATH => {
                if std::mem::replace(&mut self.state.lock().has_calls, true) {
                    return respond.send_reset(Reason::REFUSED_STREAM);
                }
                let Some(()) = self.open(&mut respond, outbox.clone(), OnFailure::EndConnection) else { return };
                link.serve_calls(self.hub.handler.clone(), config, inbox, outbox);
            }
            REPLICATE_PATH => {
                let Some(()) = self.open(&mut respond, outbox.clone(), OnFailure::EndStream) else { return };
                let stream = ReplicaStream::new(outbox, Body::Open(inbox));
                link.replicate(&*self.hub.handler, stream);
            }
            REVERSE_CALLS_PATH if link.client_side.get().is_none() => {
                let Some(()) = self.open(&mut respond, outbox.clone(), OnFailure::EndConnection) else { return };
                self.enable_requests(&link, outbox, inbox);
            }
            _ => respond.send_reset(Reason::REFUSED_STREAM),
        }
    }

    /// Lets this node send requests over `link`, on the stream that the peer has opened for them.
    fn enable_requests(&self, link: &Link, outbox: Arc<Outbox>, mut inbox: Inbox) {
        let config = &self.hub.config;
        let caller = Arc::new(Caller::new(outbox, config.message_bytes_max));
        let (sender, offers) = Offers::channel();
        self.state.lock().offers = Some(sender);

        link.client_side.get_or_init(|| ClientSide {
            caller: caller.clone(),
            streams: Streams::Offered(offers),
            backlog_bytes_max: config.backlog_bytes_max,
            message_bytes_max: config.log_message_bytes_max,
        });
        self.tasks.spawn_vital(async move { Some(caller.receive(&mut inbox).await) });
    }

    /// Keeps a replication stream until this node follows the peer. Dropping an unexpected one resets it.
    fn keep_offer(&self, offer: Offer) {
        if let Some(offers) = &self.state.lock().offers {
            drop(offers.try_send(offer));
        }
    }

    /// Sends the response headers and starts the pump of `outbox`. Returns `None` if the headers cannot be sent.
    fn open(&self, respond: &mut SendResponse<Bytes>, outbox: Arc<Outbox>, on_failure: OnFailure) -> Option<()> {
        let send = send_response_headers(respond)?;
        self.tasks.spawn_vital(async move {
            let lost = pump(outbox, send, Half::Response).await;
            if on_failure == OnFailure::EndConnection { lost } else { None }
        });
        Some(())
    }

    /// Accepts or refuses the peer's Hello, then receives the session's messages until the connection ends.
    async fn session(self: Arc<Self>, mut inbox: Inbox, cluster_uid: Option<ClusterIdentity>) {
        let config = &self.hub.config;
        let hello = match timeout_at(self.deadline, inbox.next::<SessionFrame>()).await {
            Ok(Ok(Some(SessionFrame { kind: Some(session_frame::Kind::Hello(hello)) }))) => Some(hello),
            Ok(Err(lost @ Lost::Broken(_))) => return self.tasks.end(lost),
            Err(_) => return self.tasks.end(Lost::Closed("timed out waiting for Hello".into())),
            Ok(_) => None,
        };

        let validated = match hello {
            None => Err(no_hello(&config.software)),
            Some(_) if self.hub.stopping.borrow().is_some() => Err(stopping(&self.hub.local, &config.software)),
            Some(hello) => validate_hello(&self.hub.local, &config.software, self.identity.as_ref(), self.addr, hello),
        };
        let (remote, welcome) = match validated {
            Ok(accepted) => accepted,
            Err(refusal) => return self.refuse(refusal),
        };

        let identities = cluster_uid.zip(self.hub.handler.cluster_uid());
        if let Some((theirs, ours)) = identities.filter(|(theirs, ours)| theirs != ours) {
            self.hub.handler.claimed(&remote, theirs);
            let reason = format!(
                "{} belongs to the cluster with identity {ours}, and {} to the one with identity {theirs}: one of them uses \
                 the wrong bucket or prefix",
                self.hub.local.node_id, remote.node_id
            );
            return self.refuse(crate::session::refuse(refusal::Kind::Cluster, reason, &config.software));
        }
        if let Err(reason) = self.hub.handler.admit(&remote).await {
            return self.refuse(crate::session::refuse(refusal::Kind::Cluster, reason.to_string(), &config.software));
        }

        let Some(slot) = self.hub.slot_or_new(&remote.node_id) else {
            tracing::warn!(
                event = "peer_names_full",
                peer = %remote.node_id,
                "refused a peer: too many node IDs are known"
            );
            return self.tasks.end(Lost::Closed("too many nodes".into()));
        };
        if !self.pending.complete() {
            return self.tasks.end(evicted());
        }

        let remote = Arc::new(remote);
        // An error means that the connection has ended, which its driver notices.
        if self.session.push(&SessionFrame { kind: Some(session_frame::Kind::Welcome(welcome)) }).is_err() {
            return;
        }
        tracing::info!(
            event = "peer_incoming_begun",
            peer = %remote.node_id,
            addr = %self.addr,
            version = remote.version,
            software = remote.software,
            "another node connected"
        );

        let link = Arc::new(Link {
            id: self.hub.next_link(),
            remote: remote.clone(),
            direction: Direction::Incoming,
            tasks: self.tasks.clone(),
            session: self.session.clone(),
            counted: self.counted.clone(),
            client_side: OnceLock::new(),
        });
        self.state.lock().link = Some(link.clone());
        // This closes any older incoming connection from the same node ID.
        self.hub.up(&slot, &link);

        let lost = receive(inbox, &remote, &self.hub.handler).await;
        self.tasks.end(lost);
    }

    fn refuse(&self, refusal: Refusal) {
        match refusal.kind() {
            refusal::Kind::Stopping => tracing::debug!(addr = %self.addr, "refused a peer connection during shutdown"),
            _ => tracing::warn!(
                event = "peer_refused",
                addr = %self.addr,
                reason = refusal.text,
                "a connection of another node was refused"
            ),
        }
        // An error means that the connection has already ended.
        let _ = self.session.push(&SessionFrame { kind: Some(session_frame::Kind::Refusal(refusal)) });
        self.tasks.end(Lost::Closed("it was refused".into()));
    }
}
