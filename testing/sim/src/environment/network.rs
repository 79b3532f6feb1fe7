//! Connections between machines. Like TCP, they deliver bytes in order or break; a partition delays them.

use crate::world::{World, sleep};
use bytes::{Buf, Bytes};
use netsy_runtime::simulation::Socket;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::fmt;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep};

/// Unread bytes after which a writer waits: on most connections, and on narrow ones.
const BUFFER_BYTES: usize = 256 << 10;
const NARROW_BUFFER_BYTES: usize = 256;

/// The first peer URL of a machine.
pub(crate) fn url(machine: usize) -> String {
    format!("http://n{machine}:2380")
}

/// A URL that leads to the machine wherever it is, like the DNS name of a pod.
pub(crate) fn stable_url(machine: usize) -> String {
    format!("http://n{machine}-stable:2380")
}

pub(super) async fn connect(world: Arc<World>, from: usize, address: String) -> io::Result<Box<dyn Socket>> {
    let is_addressed = |to: &usize| world.machine(*to).url() == address || stable_url(*to) == address;
    let to = (0..world.scenario.nodes).find(is_addressed).ok_or(io::ErrorKind::HostUnreachable)?;
    // The copies of a drill all run on the spare machine, and reach only each other.
    let is_drill = from == world.scenario.nodes && !world.copies.lock().is_empty();
    let (addressed, to) = (to, if is_drill { from } else { to });
    world.sleep_until(arrival(&world, from, to)).await;
    world.sleep_until(arrival(&world, to, from)).await;
    let process = if is_drill { world.copies.lock().get(&addressed).cloned() } else { world.process(to) };
    let is_refused = is_port_closed(&world, to) || [from, to].iter().any(|end| refuses_new_connections(&world, *end));
    let process = if is_refused { None } else { process };
    let listener = process.and_then(|process| process.state.lock().listener.clone());
    let capacity = if world.chance(world.weather().narrow_connections) { NARROW_BUFFER_BYTES } else { BUFFER_BYTES };
    let pipe = || Arc::new(Mutex::new(Pipe { capacity, ..Pipe::default() }));
    let (there, back) = (pipe(), pipe());
    let end = |local, remote, incoming: &Arc<Mutex<Pipe>>, outgoing: &Arc<Mutex<Pipe>>| -> Box<dyn Socket> {
        let (incoming, outgoing, timer) =
            (incoming.clone(), outgoing.clone(), Box::pin(tokio::time::sleep(Duration::ZERO)));
        Box::new(End { world: world.clone(), local, remote, dialed: to, incoming, outgoing, timer })
    };
    if listener.is_none_or(|listener| listener.try_send(end(to, from, &there, &back)).is_err()) {
        // A refusal takes time too, or a node that redials at once would stop the clock.
        sleep(1).await;
        return Err(io::ErrorKind::ConnectionRefused.into());
    }
    Ok(end(from, to, &back, &there))
}

fn is_port_closed(world: &World, machine: usize) -> bool {
    world.now() < world.machine(machine).faults.port_closed
}

fn refuses_new_connections(world: &World, machine: usize) -> bool {
    world.now() < world.machine(machine).faults.new_connections_refused
}

/// When a packet that is sent now arrives.
fn arrival(world: &World, from: usize, to: usize) -> u64 {
    let delay = |machine| {
        let (until, by) = world.machine(machine).faults.slow_link;
        if world.now() < until { by } else { 0 }
    };
    let (slowed, sender) = (delay(from) + delay(to), world.machine(from));
    let departure = world.now().max(sender.faults.cut[to]).max(sender.off_until);
    let is_late = world.between((0, 9_999)) < world.weather().late_packets;
    departure + slowed + world.between(if is_late { (50, 3_000) } else { (0, 2) })
}

enum Segment {
    Data(Bytes),
    Close,
    Reset,
}

/// One direction of a connection.
#[derive(Default)]
struct Pipe {
    /// With their arrival times.
    segments: VecDeque<(u64, Segment)>,
    bytes: usize,
    capacity: usize,
    reader: Option<Waker>,
    writer: Option<Waker>,
}

impl Pipe {
    fn push(&mut self, at: u64, segment: Segment) {
        self.segments.push_back((at, segment));
        self.reader.take().into_iter().for_each(Waker::wake);
    }
}

struct End {
    world: Arc<World>,
    local: usize,
    remote: usize,
    /// The one of the two machines that has accepted the connection.
    dialed: usize,
    incoming: Arc<Mutex<Pipe>>,
    outgoing: Arc<Mutex<Pipe>>,
    timer: Pin<Box<Sleep>>,
}

impl End {
    fn send(&self, segment: Segment) {
        let at = arrival(&self.world, self.local, self.remote);
        self.outgoing.lock().push(at, segment);
    }
}

impl Socket for End {}

impl fmt::Debug for End {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "n{} to n{}", self.local, self.remote)
    }
}

impl Drop for End {
    fn drop(&mut self) {
        self.send(Segment::Reset);
    }
}

impl AsyncRead for End {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let pipe = &mut *this.incoming.lock();
        let Some((at, segment)) = pipe.segments.front_mut() else {
            pipe.reader = Some(cx.waker().clone());
            return Poll::Pending;
        };
        if let Some(wait) = at.checked_sub(this.world.now()).filter(|wait| *wait > 0) {
            this.timer.as_mut().reset(Instant::now() + Duration::from_millis(wait));
            ready!(this.timer.as_mut().poll(cx));
        }
        match segment {
            Segment::Close => {}
            Segment::Reset => return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into())),
            Segment::Data(data) => {
                let count = data.len().min(buf.remaining());
                buf.put_slice(&data[..count]);
                data.advance(count);
                if data.is_empty() {
                    pipe.segments.pop_front();
                }
                pipe.bytes -= count;
                pipe.writer.take().into_iter().for_each(Waker::wake);
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for End {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let is_reset = self.world.between((0, 9_999)) < self.world.weather().resets;
        if is_reset || is_port_closed(&self.world, self.dialed) {
            self.world.journal.count("connection reset");
            self.send(Segment::Reset);
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        }
        let count = {
            let mut pipe = self.outgoing.lock();
            if pipe.bytes == pipe.capacity {
                pipe.writer = Some(cx.waker().clone());
                return Poll::Pending;
            }
            let count = bytes.len().min(pipe.capacity - pipe.bytes);
            pipe.bytes += count;
            count
        };
        if count > 0 {
            self.send(Segment::Data(Bytes::copy_from_slice(&bytes[..count])));
        }
        Poll::Ready(Ok(count))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.send(Segment::Close);
        Poll::Ready(Ok(()))
    }
}
