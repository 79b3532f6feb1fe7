//! The table of peers and their connections.

use crate::config::PeerConfig;
use crate::error::{DialError, Lost};
use crate::handler::{Direction, Handler, LocalNode, PeerEvent};
use crate::link::Link;
use crate::traffic::Traffic;
use netsy_api::ids::NodeId;
use netsy_mutants::{Mutant, is_mutant};
use netsy_net::LogRateLimit;
use netsy_net::tls::PeerTls;
use parking_lot::{Mutex, RwLock};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::{Notify, watch};

/// The bound on known node IDs. It is far above any cluster's size, and guards against invented IDs.
const SLOTS_MAX: usize = 4096;

/// What all connections of a node share.
pub(crate) struct Hub {
    pub(crate) local: LocalNode,
    pub(crate) config: PeerConfig,
    pub(crate) handler: Arc<dyn Handler>,
    pub(crate) tls: Option<PeerTls>,
    /// Rate-limits the logging of failed TLS and HTTP/2 handshakes.
    pub(crate) refusals: LogRateLimit,
    slots: RwLock<BTreeMap<NodeId, Arc<Slot>>>,
    next_link: AtomicU64,
    /// The reason to give to peers, set once this node is shutting down.
    pub(crate) stopping: watch::Sender<Option<String>>,
}

/// The state of one peer.
pub(crate) struct Slot {
    pub(crate) node_id: NodeId,
    links: Mutex<Links>,
    /// Held while a connection event is delivered, to keep events in order. Otherwise one connection's `Down` could
    /// follow the next one's `Up`.
    event_order: Mutex<()>,
    pub(crate) traffic: Arc<Traffic>,
    /// The addresses to dial. With none, the peer is not dialed, but may still connect.
    pub(crate) addresses: watch::Sender<Vec<String>>,
    /// Whether a task is maintaining the outgoing connection.
    pub(crate) is_dialing: Mutex<bool>,
    /// Interrupts the backoff between connection attempts.
    pub(crate) nudge: Notify,
}

#[derive(Default)]
struct Links {
    outgoing: Option<Arc<Link>>,
    incoming: Option<Arc<Link>>,
}

impl Links {
    fn of(&mut self, direction: Direction) -> &mut Option<Arc<Link>> {
        match direction {
            Direction::Outgoing => &mut self.outgoing,
            Direction::Incoming => &mut self.incoming,
        }
    }

    fn all(&self) -> impl Iterator<Item = &Arc<Link>> {
        self.outgoing.iter().chain(&self.incoming)
    }
}

impl Slot {
    fn new(node_id: NodeId) -> Arc<Self> {
        Arc::new(Self {
            node_id,
            links: Mutex::new(Links::default()),
            event_order: Mutex::new(()),
            traffic: Arc::default(),
            addresses: watch::channel(vec![]).0,
            is_dialing: Mutex::new(false),
            nudge: Notify::new(),
        })
    }

    /// The connection that this node has opened.
    pub(crate) fn outgoing(&self) -> Option<Arc<Link>> {
        self.links.lock().outgoing.clone()
    }

    pub(crate) fn has_incoming(&self) -> bool {
        self.links.lock().incoming.is_some()
    }

    /// The connection over which this node sends requests: the outgoing one, unless that is missing or leads to an
    /// earlier process of the peer.
    pub(crate) fn for_requests(&self) -> Option<Arc<Link>> {
        let links = self.links.lock();
        let usable_incoming = links.incoming.as_ref().filter(|link| carries_requests(link));
        let (Some(outgoing), Some(incoming)) = (&links.outgoing, usable_incoming) else {
            return links.outgoing.as_ref().or(usable_incoming).cloned();
        };

        let has_restarted = incoming.id > outgoing.id && incoming.remote.session != outgoing.remote.session;
        Some(if has_restarted { incoming.clone() } else { outgoing.clone() })
    }

    /// The newest connection. The older one may be dead, as after the peer lost power and restarted, and only the
    /// keepalive would notice.
    pub(crate) fn newest(&self) -> Option<Arc<Link>> {
        self.links.lock().all().max_by_key(|link| link.id).cloned()
    }

    fn all(&self) -> Vec<Arc<Link>> {
        self.links.lock().all().cloned().collect()
    }
}

/// Whether the peer has opened the reverse streams on its connection.
fn carries_requests(incoming: &Link) -> bool {
    incoming.client_side.get().is_some() && !is_mutant(Mutant::RequestsNeedOwnConnection)
}

impl Hub {
    pub(crate) fn new(
        config: PeerConfig,
        local: LocalNode,
        tls: Option<PeerTls>,
        handler: Arc<dyn Handler>,
    ) -> Arc<Self> {
        Arc::new(Self {
            local,
            config,
            handler,
            tls,
            refusals: LogRateLimit::default(),
            slots: RwLock::new(BTreeMap::new()),
            next_link: AtomicU64::new(1),
            stopping: watch::channel(None).0,
        })
    }

    pub(crate) fn next_link(&self) -> u64 {
        self.next_link.fetch_add(1, Ordering::Relaxed)
    }

    pub(crate) fn slot(&self, node_id: &NodeId) -> Option<Arc<Slot>> {
        self.slots.read().get(node_id).cloned()
    }

    pub(crate) fn slots(&self) -> Vec<Arc<Slot>> {
        self.slots.read().values().cloned().collect()
    }

    pub(crate) fn dialed_addresses(&self) -> Vec<String> {
        self.slots().iter().flat_map(|slot| slot.addresses.borrow().clone()).collect()
    }

    /// Whether [`slot_or_new`](Self::slot_or_new) refuses every new node.
    pub(crate) fn is_full(&self) -> bool {
        self.slots.read().len() >= SLOTS_MAX
    }

    /// Returns the node's slot, creating it if needed, or `None` if there are too many. No slot is removed while a caller
    /// keeps it.
    pub(crate) fn slot_or_new(&self, node_id: &NodeId) -> Option<Arc<Slot>> {
        if let Some(slot) = self.slot(node_id) {
            return Some(slot);
        }
        let mut slots = self.slots.write();
        if slots.len() >= SLOTS_MAX && !slots.contains_key(node_id) {
            return None;
        }
        Some(slots.entry(node_id.clone()).or_insert_with(|| Slot::new(node_id.clone())).clone())
    }

    /// Frees the node's slot, unless it has a connection or a task uses it.
    pub(crate) fn forget(&self, node_id: &NodeId) {
        let mut slots = self.slots.write();
        let is_idle = |slot: &Arc<Slot>| Arc::strong_count(slot) == 1 && slot.newest().is_none();
        if slots.get(node_id).is_some_and(is_idle) {
            slots.remove(node_id);
        }
    }

    /// Registers an established connection.
    pub(crate) fn up(&self, slot: &Slot, link: &Arc<Link>) {
        link.tasks.set_established();
        link.counted.belongs_to(&slot.traffic);
        let _in_order = slot.event_order.lock();
        let older = slot.links.lock().of(link.direction).replace(link.clone());
        if let Some(older) = older {
            older.tasks.end(Lost::Superseded);
        }
        if link.direction == Direction::Incoming {
            // The peer is alive, so dial it now.
            slot.nudge.notify_one();
        }
        self.handler.event(PeerEvent::Up { remote: link.remote.clone(), direction: link.direction });
        // The connection may have come up while `stop` was closing all others.
        if let Some(reason) = self.stopping.borrow().clone() {
            link.tasks.end(Lost::Closed(reason.into()));
        }
    }

    /// Unregisters a connection that has ended.
    pub(crate) fn down(&self, link: &Arc<Link>, lost: Lost) {
        link.close(&lost);
        // The slot has existed since the connection came up.
        let Some(slot) = self.slot(&link.remote.node_id) else { return };
        if matches!(lost, Lost::Malformed(_)) {
            slot.traffic.undecodable.fetch_add(1, Ordering::Relaxed);
        }
        let _in_order = slot.event_order.lock();
        let last = {
            let mut links = slot.links.lock();
            let place = links.of(link.direction);
            if place.as_ref().is_some_and(|current| current.id == link.id) {
                *place = None;
            }
            // A newer connection with another session belongs to the node's next process.
            !links.all().any(|other| other.remote.session == link.remote.session || other.id > link.id)
        };
        self.handler.event(PeerEvent::Down { remote: link.remote.clone(), direction: link.direction, lost, last });
    }

    /// Reports a failed connection attempt.
    pub(crate) fn unreachable(&self, slot: &Slot, error: DialError) {
        let _in_order = slot.event_order.lock();
        let connected = slot.newest().is_some();
        self.handler.event(PeerEvent::Unreachable { node_id: slot.node_id.clone(), error, connected });
    }

    /// Closes all connections with a Goodbye.
    pub(crate) fn stop(&self, reason: &str) {
        self.stopping.send_replace(Some(reason.to_owned()));
        for link in self.slots().iter().flat_map(|slot| slot.all()) {
            link.tasks.end(Lost::Closed(reason.to_owned().into()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::handler::{ForwardReply, ForwardRequest, Remote};
    use crate::outbox::Outbox;
    use crate::replicate::ReplicaStream;
    use crate::tasks::Tasks;
    use crate::traffic::Counted;
    use bytes::Bytes;
    use futures::future::BoxFuture;
    use netsy_api::ids::{Incarnation, Session};
    use std::net::SocketAddr;
    use std::sync::mpsc;
    use std::time::Duration;

    /// Records events. On a peer's last `Down` it first signals `begun`, then blocks for a while.
    struct Notes {
        events: Mutex<Vec<&'static str>>,
        begun: mpsc::Sender<()>,
    }

    impl Handler for Notes {
        fn engine(&self, _: &Arc<Remote>, _: Bytes) {}

        fn forward(&self, _: &Arc<Remote>, _: ForwardRequest) -> BoxFuture<'static, ForwardReply> {
            Box::pin(std::future::pending())
        }

        fn replicate(&self, _: &Arc<Remote>, _: ReplicaStream) -> BoxFuture<'static, ()> {
            Box::pin(std::future::ready(()))
        }

        fn event(&self, event: PeerEvent) {
            let what = match event {
                PeerEvent::Up { .. } => "up",
                PeerEvent::Down { last: false, .. } => "one less",
                PeerEvent::Down { last: true, .. } => {
                    let _ = self.begun.send(());
                    std::thread::sleep(Duration::from_millis(100));
                    "gone"
                }
                _ => return,
            };
            self.events.lock().push(what);
        }
    }

    fn node_id(name: &str) -> NodeId {
        NodeId::new(name).expect("valid")
    }

    fn hub() -> (Arc<Hub>, Arc<Slot>, Arc<Notes>, mpsc::Receiver<()>) {
        let (begun, begins) = mpsc::channel();
        let notes = Arc::new(Notes { events: Mutex::default(), begun });
        let local = LocalNode {
            cluster_id: "c".to_owned(),
            node_id: node_id("a"),
            incarnation: Incarnation(1),
            session: Session(1),
        };
        let hub = Hub::new(PeerConfig::default(), local, None, notes.clone());
        let slot = hub.slot_or_new(&node_id("b")).expect("room");
        (hub, slot, notes, begins)
    }

    fn link(hub: &Hub, session: u128, direction: Direction) -> Arc<Link> {
        let remote = Remote {
            node_id: node_id("b"),
            incarnation: Incarnation(1),
            session: Session(session),
            version: 1,
            software: String::new(),
            addr: SocketAddr::from(([127, 0, 0, 1], 1)),
        };
        Arc::new(Link {
            id: hub.next_link(),
            remote: Arc::new(remote),
            direction,
            tasks: Tasks::new(),
            session: Outbox::new(1 << 10, 1 << 10),
            counted: Counted::default(),
            client_side: Default::default(),
        })
    }

    fn broken() -> Lost {
        Lost::Broken("reset".to_owned())
    }

    #[test]
    fn a_down_event_is_delivered_before_the_next_up() {
        let (hub, slot, notes, begins) = hub();
        let first = link(&hub, 1, Direction::Incoming);
        hub.up(&slot, &first);
        std::thread::scope(|scope| {
            scope.spawn(|| hub.down(&first, broken()));
            begins.recv().expect("it is told");
            hub.up(&slot, &link(&hub, 1, Direction::Incoming));
        });
        assert_eq!(*notes.events.lock(), ["up", "gone", "up"]);
    }

    #[test]
    fn only_undecodable_messages_are_receive_failures() {
        let (hub, slot, _notes, _begins) = hub();
        for (lost, failures) in [(broken(), 0), (Lost::Malformed("no message".to_owned()), 1)] {
            let link = link(&hub, 1, Direction::Incoming);
            hub.up(&slot, &link);
            hub.down(&link, lost);
            assert_eq!(slot.traffic.undecodable.load(Ordering::Relaxed), failures);
        }
    }

    #[test]
    fn messages_use_the_newest_connection() {
        for directions in [[Direction::Outgoing, Direction::Incoming], [Direction::Incoming, Direction::Outgoing]] {
            let (hub, slot, _notes, _begins) = hub();
            // The previous process's connection has not been detected as dead yet.
            let [before, now] = [(1, directions[0]), (2, directions[1])].map(|(session, direction)| {
                let link = link(&hub, session, direction);
                hub.up(&slot, &link);
                link
            });
            let used = || slot.newest().map(|link| link.id);
            assert_eq!(used(), Some(now.id), "{directions:?}");
            hub.down(&now, broken());
            assert_eq!(used(), Some(before.id), "{directions:?}");
        }
    }

    #[test]
    fn a_restarted_peer_is_not_down_when_its_old_connection_ends() {
        // The new process's connection ends either before or after the old process's is detected as dead.
        for (next_ends_first, events) in [(false, ["one less", "gone"]), (true, ["gone", "gone"])] {
            let (hub, slot, notes, _begins) = hub();
            let mut links = [link(&hub, 1, Direction::Outgoing), link(&hub, 2, Direction::Incoming)];
            for link in &links {
                hub.up(&slot, link);
            }
            if next_ends_first {
                links.reverse();
            }
            for link in &links {
                hub.down(link, broken());
            }
            assert_eq!(notes.events.lock()[2..], events);
        }
    }

    #[test]
    fn a_hub_is_full_exactly_when_it_refuses_new_nodes() {
        // It has one slot already.
        let (hub, _slot, _notes, _begins) = hub();
        for number in 1..SLOTS_MAX {
            assert!(!hub.is_full());
            hub.slot_or_new(&node_id(&format!("n{number}"))).expect("a slot");
        }

        assert!(hub.is_full());
        assert!(hub.slot_or_new(&node_id("another")).is_none());

        let in_use = hub.slot(&node_id("n1"));
        hub.forget(&node_id("n1"));
        assert!(hub.is_full());
        drop(in_use);
        hub.forget(&node_id("n1"));
        assert!(!hub.is_full());
    }
}
