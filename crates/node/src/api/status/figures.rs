//! What a node is and sees at this moment, in numbers: for metrics and whoever shows them.

use crate::api::Node;
use crate::host::clock::boot_millis;
use crate::telemetry::metrics::{Calls, Histogram, WritePath};
use netsy_api::ids::{NodeId, Revision};
use netsy_peer::{Peers, Traffic};
use std::sync::Arc;
use std::time::Duration;

pub use crate::write::upload_buffer::Unarchived;
pub use netsy_peer::tls::Expiry;
pub use netsy_protocol::command::ElectionEnd;
pub use netsy_protocol::status::Role;

/// Whether a node does what it is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Health {
    /// It has found no Primary since its start, or reads a snapshot.
    Loading,
    /// It serves.
    Healthy,
    /// It did, and cannot now: no Primary is known, or something that it needs is out.
    Degraded,
}

/// A node at this moment.
#[derive(Clone, Debug)]
pub struct Figures {
    /// Whether it serves.
    pub health: Health,
    /// What it does.
    pub role: Role,
    /// -1 majority, 0 object storage, N replica receipts.
    pub quorum: i32,
    /// While it is Primary.
    pub primary: Option<PrimaryFigures>,
    /// While it is the Elector.
    pub elector: Option<ElectorFigures>,
    /// Time since it sent its Primary a receipt or a sign of life, while it follows one.
    pub receipt_age: Option<Duration>,
    /// The nodes it is to be connected with, or is.
    pub peers: Vec<PeerFigures>,
    /// When its certificates end; `None`: it has none.
    pub certificates: Option<Expiry>,
}

/// Another node, and how well it is reached.
#[derive(Clone, Debug)]
pub struct PeerFigures {
    /// Its member id.
    pub member_id: u64,
    /// Bytes to and from it.
    pub traffic: Arc<Traffic>,
    /// Times from a ping to its answer.
    pub round_trips: Arc<Histogram<Calls>>,
}

/// The state of the connections with a node that is or should be connected.
#[doc(hidden)]
#[derive(Clone, Copy, Debug)]
pub struct LinkFigures {
    /// Its member id.
    pub member_id: u64,
    /// Whether there is a connection.
    pub active: bool,
    /// Times that its last connection closed.
    pub disconnects: u64,
    /// Messages and heartbeats that could not be sent.
    pub send_failures: u64,
    /// Connections closed because a message could not be decoded.
    pub receive_failures: u64,
}

/// What a Primary sees.
#[derive(Clone, Debug)]
pub struct PrimaryFigures {
    /// What commits writes now.
    pub path: WritePath,
    /// Receipts that a write needs beside the own copy.
    pub required_receipts: usize,
    /// The other nodes that did not stop, by name.
    pub replicas: Vec<ReplicaFigures>,
    /// What the object log lacks.
    pub unarchived: Unarchived,
    /// What it has.
    pub archived: Revision,
}

/// A replica, as its Primary sees it.
#[derive(Clone, Debug)]
pub struct ReplicaFigures {
    /// Its name.
    pub node_id: NodeId,
    /// `None`: it has confirmed nothing to this Primary.
    pub lag: Option<Lag>,
    /// It answers.
    pub healthy: bool,
    /// Time since the last word on its stream; `None`: it follows no more.
    pub silent_for: Option<Duration>,
}

/// What a replica has not confirmed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lag {
    /// Entries, those included that are not committed yet.
    pub entries: u64,
    /// Their bytes, as far as they were made in this term.
    pub bytes: u64,
    /// Whether something that is committed is among them.
    pub behind: bool,
}

/// What an Elector sees.
#[derive(Clone, Copy, Debug)]
pub struct ElectorFigures {
    /// Nodes that are registered and did not stop.
    pub registered: usize,
    /// Those that answer.
    pub healthy: usize,
}

impl Node {
    /// The node at this moment. Takes the engine's lock for as long as a status does.
    pub fn figures(&self) -> Figures {
        let node = &self.0;
        let status = node.driver.status();
        let leads = matches!(status.role, Role::Primary | Role::HandingOver);
        let primary = node.driver.role().acting().filter(|_| leads).map(|primary| {
            let others = status.nodes.iter().filter(|n| n.node.node_id != node.config.node_id && !n.node.stopped);
            let replicas = others.map(|n| ReplicaFigures {
                node_id: n.node.node_id.clone(),
                lag: n.held.map(|held| Lag {
                    entries: status.end.0.saturating_sub(held.0),
                    bytes: primary.window.bytes_after(held),
                    behind: held < status.committed,
                }),
                healthy: n.healthy,
                silent_for: n.silent_for.map(Duration::from_millis),
            });
            PrimaryFigures {
                path: primary.write_path(),
                required_receipts: commit_quorum(&status).map_or(0, |copies| copies.saturating_sub(1)),
                replicas: replicas.collect(),
                unarchived: primary.uploads.backlog(node.local.uploaded().last_index),
                archived: node.local.uploaded().revision,
            }
        });
        let registered = status.nodes.iter().filter(|n| !n.node.stopped);
        let elector = status.is_elector.then(|| ElectorFigures {
            registered: registered.clone().count(),
            healthy: registered.filter(|n| n.healthy).count(),
        });
        let follows = status.role == Role::Replica && status.primary_ready;
        let peers = node.peers.get().map(Peers::traffic).unwrap_or_default().into_iter();
        let peers = peers.map(|(node_id, traffic)| PeerFigures {
            member_id: node.registry.member_id(&node_id),
            traffic,
            round_trips: node.metrics.round_trips(&node_id),
        });
        let since = |at| Duration::from_millis(boot_millis().saturating_sub(at));
        Figures {
            health: self.health(),
            role: status.role,
            quorum: status.manifest.as_ref().map_or(node.config.quorum, |m| m.quorum),
            primary,
            elector,
            receipt_age: node.streams.receipt_sent_at().filter(|_| follows).map(since),
            peers: peers.collect(),
            certificates: node.peers.get().and_then(Peers::certificates_end),
        }
    }

    /// Includes the stopped members of a cluster in etcd mode.
    #[doc(hidden)]
    pub fn links(&self) -> Vec<LinkFigures> {
        let (peers, registry) = (&self.0.peers, &self.0.registry);
        let link = |node_id: &NodeId| {
            let failures = peers.failures(node_id);
            LinkFigures {
                member_id: registry.member_id(node_id),
                active: peers.connected_for(node_id).is_some(),
                disconnects: failures.disconnects,
                send_failures: failures.unsent,
                receive_failures: peers.get().and_then(|all| all.peer(node_id)).map_or(0, |p| p.receive_failures()),
            }
        };
        peers.expected(registry).iter().map(link).collect()
    }

    /// Bytes written to the local database's write-ahead log since the node started.
    #[doc(hidden)]
    pub fn wal_bytes_written(&self) -> u64 {
        self.0.local.readers.wal_bytes_written()
    }

    fn health(&self) -> Health {
        let node = &self.0;
        if !node.driver.role().has_had_leader() || !node.state.store.matches_database() {
            return Health::Loading;
        }
        let led = node.driver.role().has_leader();
        if led && self.status().ready.is_ok() { Health::Healthy } else { Health::Degraded }
    }
}

/// Copies that commit a write; `None`: only the object log does.
fn commit_quorum(status: &netsy_protocol::status::Status) -> Option<usize> {
    status.manifest.as_ref()?.rule().commit
}
