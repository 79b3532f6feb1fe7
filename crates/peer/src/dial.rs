//! Maintains the outgoing connection to one peer: connects, runs the handshake, and reconnects when it is lost.

use crate::calls::Caller;
use crate::connection::{
    CONNECTION_WINDOW_BYTES, Driver, FRAME_BYTES_MAX, HEADER_BYTES_MAX, Io, KeepaliveTimes, RoundTrip,
    SEND_BUFFER_BYTES, STREAM_WINDOW_BYTES, STREAMS_MAX,
};
use crate::error::{DialError, Lost};
use crate::handler::{Direction, PeerEvent, Remote};
use crate::hub::{Hub, Slot};
use crate::inbox::Inbox;
use crate::link::{CALLS_PATH, ClientSide, Link, SESSION_PATH, Streams, open_call};
use crate::outbox::{Half, Outbox, pump};
use crate::reverse;
use crate::session::{check_identity, hello, receive, validate_welcome};
use crate::socket::prepare;
use crate::tasks::Tasks;
use crate::traffic::Counted;
use crate::wire::Wire;
use bytes::Bytes;
use futures::FutureExt;
use h2::client::SendRequest;
use netsy_api::peer::SessionFrame;
use netsy_net::tls::PeerTls;
use netsy_net::{Address, Socket, Stream, Target, Url};
use parking_lot::Mutex;
use std::io;
use std::net::SocketAddr;
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout, timeout_at};

/// The reason reported for a connection whose task panicked.
const PANICKED: &str = "a panic in its task, which is a bug: please report it";

/// Maintains the connection until the slot loses its addresses or this node stops.
pub(crate) async fn maintain(hub: Arc<Hub>, slot: Arc<Slot>) {
    let mut addresses = slot.addresses.subscribe();
    let mut stopping = hub.stopping.subscribe();
    let mut failures = 0u32;
    // Counts consecutive short-lived connections.
    let mut short_lived = 0u32;
    let mut last_error: Option<DialError> = None;
    // The address that worked last comes first in each round.
    let mut preferred = String::new();

    loop {
        let mut round = addresses.borrow_and_update().clone();
        if round.is_empty() {
            // Check again under the lock, because `set_address_lists` starts no task while `is_dialing` is set.
            let mut is_dialing = slot.is_dialing.lock();
            if slot.addresses.borrow().is_empty() {
                *is_dialing = false;
                return;
            }
            continue;
        }

        round.sort_by_key(|address| *address != preferred);
        let differs_from_round =
            |new: &[String]| new.len() != round.len() || new.iter().any(|address| !round.contains(address));
        let dialled = tokio::select! {
            biased;
            _ = stopping.wait_for(Option::is_some) => return,
            () = addresses_become(&mut addresses, differs_from_round) => {
                failures = 0;
                continue;
            }
            dialled = dial_any(&hub, &slot, &round) => dialled,
        };

        let has_connected = dialled.is_ok();
        match dialled {
            Ok((address, link, mut connection)) => {
                preferred.clone_from(address);
                let Remote { node_id, version, software, .. } = &*link.remote;
                // This is etcd's message, which startup scripts wait for.
                tracing::info!(event = "peer_outgoing_begun", peer = %node_id, address, version, software, "established TCP streaming connection with remote peer");
                last_error = None;

                let connected_at = Instant::now();
                let lost = tokio::select! {
                    biased;
                    lost = &mut connection => lost,
                    () = addresses_become(&mut addresses, |new| !new.contains(address)) => {
                        link.tasks.end(Lost::Closed("it is not to be called there any more".into()));
                        connection.await
                    }
                };
                let lost = lost.unwrap_or(Lost::Closed("its task was ended".into()));
                tracing::info!(event = "peer_outgoing_ended", peer = %slot.node_id, address, %lost, "connection lost");

                // Reconnect immediately, unless connections keep being short-lived.
                let lasted = connected_at.elapsed() >= hub.config.backoff_max;
                short_lived = if lasted { 0 } else { short_lived.saturating_add(1) };
                failures = short_lived;
            }
            Err(error) => {
                failures = failures.saturating_add(1);
                if last_error.as_ref() != Some(&error) {
                    tracing::warn!(
                        event = "peer_unreachable",
                        peer = %slot.node_id,
                        %error,
                        "cannot connect; trying again"
                    );
                } else {
                    tracing::debug!(peer = %slot.node_id, %error, failures, "cannot connect");
                }
                last_error = Some(error.clone());
                hub.unreachable(&slot, error);
            }
        }

        tokio::select! {
            biased;
            () = tokio::time::sleep(backoff(&hub, failures)) => {}
            // A nudge does not shorten the backoff after a short-lived connection.
            () = slot.nudge.notified(), if !has_connected => {}
            () = addresses_become(&mut addresses, differs_from_round) => failures = 0,
            _ = stopping.wait_for(Option::is_some) => return,
        }
    }
}

async fn addresses_become(addresses: &mut watch::Receiver<Vec<String>>, condition: impl Fn(&[String]) -> bool) {
    // An error means that the slot was dropped, which also ends the loop.
    let _ = addresses.wait_for(|now| condition(now)).await;
}

/// Dials the addresses in turn. A refused connection makes the peer count as down, so any other error takes precedence.
async fn dial_any<'a>(
    hub: &Arc<Hub>,
    slot: &Arc<Slot>,
    addresses: &'a [String],
) -> Result<(&'a String, Arc<Link>, JoinHandle<Lost>), DialError> {
    let mut errors = vec![];
    for address in addresses {
        match dial(hub, slot, address).await {
            Ok((link, connection)) => return Ok((address, link, connection)),
            Err(error) => errors.push(error),
        }
    }
    errors.sort_by_key(|error| matches!(error, DialError::ConnectionRefused { .. }));
    Err(errors.swap_remove(0))
}

/// Exponential backoff, with jitter so that nodes do not reconnect in lockstep.
fn backoff(hub: &Hub, failures: u32) -> Duration {
    if failures == 0 {
        return Duration::ZERO;
    }
    let full = hub.config.backoff_min.saturating_mul(1 << (failures - 1).min(16)).min(hub.config.backoff_max);
    full.mul_f64(0.75 + 0.25 * netsy_runtime::jitter())
}

/// Connects and runs the handshake. The returned task ends when the connection does.
async fn dial(hub: &Arc<Hub>, slot: &Arc<Slot>, address: &str) -> Result<(Arc<Link>, JoinHandle<Lost>), DialError> {
    let stream = connect_to(hub.tls.as_ref(), address, hub.config.connect_timeout).await?;
    let deadline = Instant::now() + hub.config.greeting_timeout;
    let handshake_error = |error: String| DialError::Greeting { address: address.to_owned(), error };

    let addr = match &stream {
        Stream::Tcp(tcp) => tcp.peer_addr().map_err(|e| handshake_error(e.to_string()))?,
        Stream::Unix(_) | Stream::Simulated(_) => Address::UNIX,
    };
    prepare(&stream, hub.config.keepalive_after + hub.config.keepalive_timeout)
        .map_err(|e| handshake_error(e.to_string()))?;

    let timed_out = || handshake_error(format!("no response within {} ms", hub.config.greeting_timeout.as_millis()));
    let socket = match &hub.tls {
        None => Socket::Plain(stream),
        Some(tls) => {
            let failed = |error: io::Error| DialError::Tls { address: address.to_owned(), error: error.to_string() };
            let connecting = tls.connect(address, stream);
            let (socket, identity) =
                timeout_at(deadline, connecting).await.map_err(|_| timed_out())?.map_err(failed)?;
            if let Some(identity) = identity {
                let checked = check_identity(&identity, &hub.local.cluster_id, &slot.node_id);
                checked.map_err(|e| failed(io::Error::other(e)))?;
            }
            socket
        }
    };

    let wire = Wire::new(socket);
    let (requests, h2) = h2::client::Builder::new()
        .initial_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_frame_size(FRAME_BYTES_MAX)
        .max_send_buffer_size(SEND_BUFFER_BYTES)
        .max_header_list_size(HEADER_BYTES_MAX)
        .max_concurrent_streams(STREAMS_MAX)
        .enable_push(false)
        .handshake::<_, Bytes>(wire.clone())
        .await
        .map_err(|e| handshake_error(e.to_string()))?;

    let tasks = Tasks::new();
    let session = Outbox::new(hub.config.backlog_bytes_max, hub.config.message_bytes_max);
    let times = KeepaliveTimes { after: hub.config.keepalive_after, timeout: hub.config.keepalive_timeout };
    let counted = wire.counted();
    let round_trip: RoundTrip = {
        let hub = hub.clone();
        let node_id = slot.node_id.clone();
        Box::new(move |took| hub.handler.event(PeerEvent::RoundTrip { node_id: node_id.clone(), took }))
    };
    let driver = Driver::new(Io::Client(h2), wire, tasks.clone(), None, session.clone(), times, Some(round_trip));

    let (handshake_done_send, handshake_done) = oneshot::channel();
    let established = Arc::new(Mutex::new(None));
    let opening = Opening {
        hub: hub.clone(),
        slot: slot.clone(),
        address: address.to_owned(),
        addr,
        requests,
        counted,
        established: established.clone(),
    };
    let work = opening.run(tasks.clone(), session, handshake_done_send);
    tasks.spawn(Box::pin(work));

    // A separate task, so that the end of an established connection is reported even if this future is dropped.
    let connection = netsy_runtime::spawn({
        let hub = hub.clone();
        async move {
            let closing_link = established.clone();
            let before_close = move |lost: &Lost| {
                if let Some(link) = &*closing_link.lock() {
                    link.stop_calls(lost);
                }
            };
            let ended = AssertUnwindSafe(driver.run(before_close)).catch_unwind().await;
            let lost = ended.unwrap_or_else(|_| Lost::Closed(PANICKED.into()));
            let link = established.lock().take();
            if let Some(link) = link {
                hub.down(&link, lost.clone());
            }
            lost
        }
    });

    // Close the connection if this future is dropped, because nothing else would.
    let mut end_on_failure = EndOnDrop { hub: hub.clone(), tasks: Some(tasks) };
    let Ok(handshake) = timeout_at(deadline, handshake_done).await.map_err(|_| timed_out())? else {
        // The sender was dropped because the connection ended. The driver has the reason.
        let lost = connection.await.unwrap_or_else(|_| Lost::Closed("its task was ended".into()));
        return Err(handshake_error(lost.to_string()));
    };
    let link = handshake?;
    end_on_failure.tasks = None;
    Ok((link, connection))
}

struct EndOnDrop {
    hub: Arc<Hub>,
    tasks: Option<Arc<Tasks>>,
}

impl Drop for EndOnDrop {
    fn drop(&mut self) {
        if let Some(tasks) = self.tasks.take() {
            // The connection may be established without having been reported yet. During shutdown, it must give the
            // same reason as all others.
            let stopping = self.hub.stopping.borrow().clone();
            let reason = stopping.unwrap_or_else(|| "the handshake failed, or the node has another address now".into());
            tasks.end(Lost::Closed(reason.into()));
        }
    }
}

pub(crate) async fn connect_to(tls: Option<&PeerTls>, address: &str, limit: Duration) -> Result<Stream, DialError> {
    let url = tls.is_some_and(PeerTls::is_by_url).then(|| address.parse::<Url>().ok()).flatten();
    match url.as_ref().map(Url::target) {
        Some(socket @ Target::Unix(_)) => connect_unix(address, socket).await,
        _ => connect(address, limit).await,
    }
}

async fn connect_unix(address: &str, socket: &Target) -> Result<Stream, DialError> {
    let address = address.to_owned();
    Stream::connect(socket).await.map_err(|error| match error.kind() {
        io::ErrorKind::ConnectionRefused | io::ErrorKind::NotFound => DialError::ConnectionRefused { address },
        _ => DialError::Connect { address, error: error.to_string() },
    })
}

async fn connect(address: &str, limit: Duration) -> Result<Stream, DialError> {
    let deadline = Instant::now() + limit;
    let failed = |error: String| DialError::Connect { address: address.to_owned(), error };
    let silent = || failed(format!("no response within {} ms", limit.as_millis()));
    let unresolved = |error: String| DialError::Resolve { address: address.to_owned(), error };
    let connected = if let Some(simulator) = netsy_runtime::simulation::current() {
        timeout_at(deadline, simulator.connect(address)).await.map_err(|_| silent())?.map(Stream::Simulated)
    } else {
        let resolving = tokio::net::lookup_host(host_port(address));
        let found =
            timeout_at(deadline, resolving).await.map_err(|_| silent())?.map_err(|e| unresolved(e.to_string()))?;
        let found: Vec<SocketAddr> = found.collect();
        if found.is_empty() {
            return Err(unresolved("the name has no address".to_owned()));
        }
        connect_first(found, deadline, TcpStream::connect::<SocketAddr>).await.map(Stream::Tcp)
    };
    connected.map_err(|error| match error.kind() {
        io::ErrorKind::ConnectionRefused => DialError::ConnectionRefused { address: address.to_owned() },
        io::ErrorKind::TimedOut => silent(),
        _ => failed(error.to_string()),
    })
}

/// Tries the addresses in turn, each with a share of the remaining time. One that never responds, such as an unrouted
/// IPv6 address, thus leaves time for the rest.
async fn connect_first<T, F: Future<Output = io::Result<T>>>(
    found: Vec<SocketAddr>,
    deadline: Instant,
    connect: impl Fn(SocketAddr) -> F,
) -> io::Result<T> {
    let mut left = found.len() as u32;
    let mut any_timed_out = false;
    let mut last_error = None;
    for addr in found {
        let share = deadline.saturating_duration_since(Instant::now()) / left;
        left -= 1;
        match timeout(share, connect(addr)).await {
            Ok(Ok(connected)) => return Ok(connected),
            Ok(Err(error)) => last_error = Some(error),
            Err(_) => any_timed_out = true,
        }
    }

    // A refusal does not show that the node is gone if it may be at an address that timed out.
    match last_error {
        Some(error) if !any_timed_out => Err(error),
        _ => Err(io::ErrorKind::TimedOut.into()),
    }
}

/// Extracts HOST:PORT, ignoring any scheme.
fn host_port(address: &str) -> &str {
    let rest = address.split_once("://").map_or(address, |(_, rest)| rest);
    rest.trim_end_matches('/')
}

/// The dialing side of the handshake.
struct Opening {
    hub: Arc<Hub>,
    slot: Arc<Slot>,
    address: String,
    addr: SocketAddr,
    requests: SendRequest<Bytes>,
    counted: Counted,
    /// Set once the connection is established.
    established: Arc<Mutex<Option<Arc<Link>>>>,
}

impl Opening {
    /// Runs the handshake and reports it on `handshake_done`. Then registers the link, which closes any older outgoing
    /// link to this peer, and delivers the peer's engine messages until the session ends.
    async fn run(
        self,
        tasks: Arc<Tasks>,
        session: Arc<Outbox>,
        handshake_done: oneshot::Sender<Result<Arc<Link>, DialError>>,
    ) {
        let (link, session_inbox, calls_response) = match self.exchange_hello(&tasks, &session).await {
            Ok(opened) => opened,
            Err(error) => {
                // The receiver is gone if the handshake timed out.
                let _ = handshake_done.send(Err(error));
                return;
            }
        };

        if handshake_done.send(Ok(link.clone())).is_err() {
            // The dial was abandoned, so nothing would notice this connection's end.
            return;
        }

        *self.established.lock() = Some(link.clone());
        self.hub.up(&self.slot, &link);

        if let Some(client_side) = link.client_side.get() {
            let message_bytes_max = self.hub.config.message_bytes_max;
            let caller = client_side.caller.clone();
            let ended = tasks.clone();
            tasks.spawn(Box::pin(async move {
                let lost = match calls_response.await {
                    Ok(response) => caller.receive(&mut Inbox::new(response.into_body(), message_bytes_max)).await,
                    Err(error) => Lost::Broken(error.to_string()),
                };
                ended.end(lost);
            }));
        }
        tasks.spawn(Box::pin(reverse::serve(self.hub.clone(), link.clone(), self.requests.clone())));

        let lost = receive(session_inbox, &link.remote, &self.hub.handler).await;
        tasks.end(lost);
    }

    /// Sends the Hello, validates the Welcome, and opens the call stream. Returns the link, the session's inbox, and the
    /// call stream's pending response.
    async fn exchange_hello(
        &self,
        tasks: &Arc<Tasks>,
        session: &Arc<Outbox>,
    ) -> Result<(Arc<Link>, Inbox, h2::client::ResponseFuture), DialError> {
        let config = &self.hub.config;
        let handshake_error = |error: String| DialError::Greeting { address: self.address.clone(), error };

        let (response, send) = open_call(&self.requests, SESSION_PATH, self.hub.handler.cluster_uid())
            .await
            .map_err(|e| handshake_error(e.to_string()))?;
        session
            .push(&hello(&self.hub.local, &self.slot.node_id, &config.software))
            .map_err(|e| handshake_error(e.to_string()))?;
        tasks.spawn_vital(pump(session.clone(), send, Half::Request));

        let response = response.await.map_err(|e| handshake_error(e.to_string()))?;
        if response.status() != http::StatusCode::OK {
            return Err(handshake_error(format!(
                "it returned HTTP status {}: it is not a netsy node",
                response.status()
            )));
        }

        let mut inbox = Inbox::new(response.into_body(), config.message_bytes_max);
        let reply = inbox
            .next::<SessionFrame>()
            .await
            .map_err(|e| handshake_error(e.to_string()))?
            .ok_or_else(|| handshake_error("it ended the session".to_owned()))?;
        let remote = validate_welcome(&self.slot.node_id, &self.address, self.addr, reply)?;
        self.hub.handler.admit(&remote).await.map_err(|reason| handshake_error(reason.to_string()))?;

        let (calls_response, calls_send) =
            open_call(&self.requests, CALLS_PATH, None).await.map_err(|e| handshake_error(e.to_string()))?;
        let calls = Outbox::new(config.backlog_bytes_max, config.message_bytes_max);
        tasks.spawn_vital(pump(calls.clone(), calls_send, Half::Request));

        let link = Arc::new(Link {
            id: self.hub.next_link(),
            remote: Arc::new(remote),
            direction: Direction::Outgoing,
            tasks: tasks.clone(),
            session: session.clone(),
            counted: self.counted.clone(),
            client_side: OnceLock::from(ClientSide {
                caller: Arc::new(Caller::new(calls, config.message_bytes_max)),
                streams: Streams::Opened(self.requests.clone()),
                backlog_bytes_max: config.backlog_bytes_max,
                message_bytes_max: config.log_message_bytes_max,
            }),
        });
        Ok((link, inbox, calls_response))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_unresponsive_address_leaves_time_for_the_next() {
        let [silent, refuses, accepts] = [1, 2, 3].map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
        let connect = async |found: Vec<SocketAddr>| {
            let one = |addr: SocketAddr| async move {
                if addr == silent {
                    std::future::pending::<()>().await;
                }
                if addr == refuses { Err(io::Error::from(io::ErrorKind::ConnectionRefused)) } else { Ok(addr) }
            };
            let deadline = Instant::now() + Duration::from_millis(200);
            connect_first(found, deadline, one).await.map_err(|error| error.kind())
        };
        assert_eq!(connect(vec![silent, refuses, accepts]).await, Ok(accepts));
        assert_eq!(connect(vec![refuses]).await, Err(io::ErrorKind::ConnectionRefused));
        assert_eq!(
            connect(vec![silent, refuses]).await,
            Err(io::ErrorKind::TimedOut),
            "the node may be at the silent address"
        );
    }
}
