//! Point-in-time statistics of a node, for metrics and status displays.

use crate::handle::Node;
use crate::host::clock::boot_millis;
use crate::telemetry::metrics::WritePath;
use netsy_api::ids::{NodeId, Revision};
use netsy_peer::{Peers, Traffic};
use netsy_runtime::histogram::{Calls, Histogram};
use std::sync::Arc;
use std::time::Duration;

pub use crate::write::upload_buffer::NotUploaded;
pub use netsy_net::tls::Expiry;
pub use netsy_protocol::command::ElectionEnd;
pub use netsy_protocol::status::Role;

/// Whether a node can serve requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Health {
    /// It has not found a Primary since it started, or is loading a snapshot.
    Loading,
    /// It serves requests.
    Healthy,
    /// It has served before, but now knows no Primary or is not ready.
    Degraded,
}

/// A node's statistics at one point in time.
#[derive(Clone, Debug)]
pub struct NodeStats {
    /// Whether the node can serve requests.
    pub health: Health,
    /// The node's role.
    pub role: Role,
    /// `replication.quorum`: -1 for a majority, 0 for object storage, N for N replica receipts.
    pub quorum: i32,
    /// Set while the node is Primary.
    pub primary: Option<PrimaryStats>,
    /// Set while the node is the Elector.
    pub elector: Option<ElectorStats>,
    /// Time since the node last sent a receipt or heartbeat. Set while it follows a Primary.
    pub receipt_age: Option<Duration>,
    /// The peers that it is connected to, or should be.
    pub peers: Vec<PeerStats>,
    /// When its certificates expire; `None` if it has none.
    pub certificates: Option<Expiry>,
}

/// Connection statistics for one peer.
#[derive(Clone, Debug)]
pub struct PeerStats {
    /// The peer's member id.
    pub member_id: u64,
    /// Bytes sent and received.
    pub traffic: Arc<Traffic>,
    /// Round-trip times of pings.
    pub round_trips: Arc<Histogram<Calls>>,
}

/// The state of the connections with a node that is or should be connected.
#[derive(Clone, Copy, Debug)]
pub struct LinkStats {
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

/// The Primary's statistics.
#[derive(Clone, Debug)]
pub struct PrimaryStats {
    /// How writes are currently committed.
    pub path: WritePath,
    /// Receipts that a write needs in addition to the Primary's own copy.
    pub required_receipts: usize,
    /// The other nodes that have not stopped, sorted by name.
    pub replicas: Vec<ReplicaStats>,
    /// The entries that are not uploaded yet.
    pub not_uploaded: NotUploaded,
    /// The last uploaded revision.
    pub uploaded: Revision,
}

/// The Primary's statistics for one replica.
#[derive(Clone, Debug)]
pub struct ReplicaStats {
    /// The replica's name.
    pub node_id: NodeId,
    /// Its member name, or else its node ID.
    pub name: String,
    /// `None` if it has acknowledged nothing to this Primary.
    pub lag: Option<Lag>,
    /// Whether it has been heard from recently.
    pub healthy: bool,
    /// Time since the last frame on its replication stream; `None` if it has no stream.
    pub silent_for: Option<Duration>,
}

/// The entries that a replica has not acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lag {
    /// Their number, including uncommitted entries.
    pub entries: u64,
    /// Their size, counting only entries created in this term.
    pub bytes: u64,
    /// Whether any of them is committed.
    pub behind: bool,
}

/// The Elector's statistics.
#[derive(Clone, Copy, Debug)]
pub struct ElectorStats {
    /// Registered nodes that have not stopped.
    pub registered: usize,
    /// Those of them that have been heard from recently.
    pub healthy: usize,
}

impl Node {
    /// Returns the node's current statistics. Holds the engine's lock while it reads the engine's status.
    pub fn stats(&self) -> NodeStats {
        let node = &self.components;
        let status = node.driver.status();
        let members = node.registry.members();
        let registered =
            status.nodes.iter().filter(|peer| !peer.node.stopped && !members.is_removed(&peer.node.node_id));

        let is_primary = matches!(status.role, Role::Primary | Role::HandingOver);
        let acting = if is_primary { node.driver.role().acting() } else { None };
        let primary = acting.map(|primary| {
            let others = registered.clone().filter(|peer| peer.node.node_id != node.config.node_id);
            let replicas = others.map(|peer| ReplicaStats {
                node_id: peer.node.node_id.clone(),
                name: members.name(&peer.node.node_id).to_owned(),
                lag: peer.held.map(|held| Lag {
                    entries: status.end.0.saturating_sub(held.0),
                    bytes: primary.window.bytes_after(held),
                    behind: held < status.committed,
                }),
                healthy: peer.healthy,
                silent_for: peer.silent_for.map(Duration::from_millis),
            });
            PrimaryStats {
                path: primary.write_path(),
                required_receipts: commit_quorum(&status).map_or(0, |copies| copies.saturating_sub(1)),
                replicas: replicas.collect(),
                not_uploaded: primary.uploads.backlog(node.local.uploaded().last_index),
                uploaded: node.local.uploaded().revision,
            }
        });

        let elector = status.is_elector.then(|| ElectorStats {
            registered: registered.clone().count(),
            healthy: registered.filter(|peer| peer.healthy).count(),
        });

        let peers = node.peers.get().map(Peers::traffic).unwrap_or_default().into_iter();
        let peers = peers.map(|(node_id, traffic)| PeerStats {
            member_id: node.registry.member_id(&node_id),
            traffic,
            round_trips: node.metrics.round_trips(&node_id),
        });

        let follows_primary = status.role == Role::Replica && status.primary_ready;
        let since = |at| Duration::from_millis(boot_millis().saturating_sub(at));
        NodeStats {
            health: self.health(),
            role: status.role,
            quorum: status.manifest.as_ref().map_or(node.config.quorum, |m| m.quorum),
            primary,
            elector,
            receipt_age: if follows_primary { node.streams.receipt_sent_at().map(since) } else { None },
            peers: peers.collect(),
            certificates: node.peers.get().and_then(Peers::certificate_expiry),
        }
    }

    /// Includes the stopped members of a cluster in etcd mode.
    pub fn links(&self) -> Vec<LinkStats> {
        let peers = &self.components.peers;
        let registry = &self.components.registry;
        let link = |node_id: &NodeId| {
            let failures = peers.failures(node_id);
            LinkStats {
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
    pub fn wal_bytes_written(&self) -> u64 {
        self.components.local.readers.wal_bytes_written()
    }

    fn health(&self) -> Health {
        let node = &self.components;
        if !node.driver.role().has_had_leader() || !node.state.store.matches_database() {
            return Health::Loading;
        }
        let led = node.driver.role().has_leader();
        if led && self.status().unready.is_none() { Health::Healthy } else { Health::Degraded }
    }
}

/// The number of copies that commit a write; `None` if only the object log commits.
fn commit_quorum(status: &netsy_protocol::status::Status) -> Option<usize> {
    status.manifest.as_ref()?.rule().commit
}
