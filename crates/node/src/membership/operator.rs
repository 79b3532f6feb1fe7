//! Operator requests: the cluster view, leadership transfer, quorum settings (R10) and node removal.

use super::OperatorError;
use crate::cluster::durability;
use crate::cluster::members::{Member, Members};
use crate::driver::requests::OperatorRequest;
use crate::error::{ChangeError, RequestError};
use crate::handle::{Components, Node};
use netsy_api::ids::{Incarnation, LogIndex, NodeId, Position, Revision, Term, UnixMillis};
use netsy_bucket::control::durability::Durability;
use netsy_protocol::delegation::Elections;
use netsy_protocol::manifest::Manifest;
use netsy_protocol::rejection::Rejection;
use netsy_protocol::status::Status;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Interval for polling whether a request has taken effect.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long a leadership transfer is retried after transient rejections, and the pause between attempts.
const TRANSFER_RETRY_TIMEOUT: Duration = Duration::from_secs(5);
const TRANSFER_RETRY_PAUSE: Duration = Duration::from_millis(500);
/// Cached registrations older than this are read again.
const REGISTRATIONS_AGE_MAX: Duration = Duration::from_secs(1);

/// The last entry of a log, as far as it is known.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogEnd {
    /// The entry's index.
    pub index: LogIndex,
    /// The revision after the entry.
    pub revision: Option<Revision>,
    /// When the entry was created.
    pub time: Option<UnixMillis>,
}

/// One node in a [`ClusterView`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeView {
    /// The node's name.
    pub node_id: NodeId,
    /// etcd's member id.
    pub member_id: u64,
    /// URLs for clients.
    pub client_urls: Vec<String>,
    /// URLs for other nodes.
    pub peer_urls: Vec<String>,
    /// The netsy version that it runs.
    pub version: String,
    /// The incarnation that it is connected with, or else the one that it registered with.
    pub database: Option<Incarnation>,
    /// The incarnation that holds its vote, if it is a voter.
    pub votes_with: Option<Incarnation>,
    /// The incarnation whose log a recovery kept, until a Primary has served with that log (R12).
    pub kept: Option<Incarnation>,
    /// Whether it is reachable: it is connected, or is this node.
    pub answers: bool,
    /// Whether it stopped gracefully, or was added and has not started yet.
    pub stopped: bool,
    /// The last index of its log, if this node knows it.
    pub log_end: Option<LogIndex>,
}

/// A recovery from quorum loss, in which voters were declared lost (R12).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecoveredView {
    /// The term that the recovery started.
    pub term: Term,
    /// The last entry that was kept. The log continues after it.
    pub kept: LogEnd,
}

/// The cluster as one node sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterView {
    /// The cluster's name.
    pub cluster_id: String,
    /// The node whose view this is.
    pub seen_by: NodeId,
    /// The newest known term.
    pub term: Term,
    /// The Primary, if one is serving.
    pub primary: Option<NodeId>,
    /// The Elector, if known.
    pub elector: Option<NodeId>,
    /// `replication.quorum`: -1 for a majority, 0 for object storage, N for N replica receipts.
    pub quorum: i32,
    /// The minimum number of disks that must store a write for it to be acknowledged before upload.
    pub copies_min: usize,
    /// A description of the failures that an acknowledged write survives.
    pub survives: String,
    /// Why no Primary can be elected, if the quorum is lost.
    pub quorum_lost: Option<String>,
    /// The nodes, sorted by name.
    pub nodes: Vec<NodeView>,
    /// The most recent recovery from quorum loss.
    pub recovered: Option<RecoveredView>,
    /// The location of the bucket.
    pub store: String,
    /// The end of this node's log.
    pub own_log: LogEnd,
}

impl Node {
    /// The cluster as this node sees it.
    pub async fn cluster_view(&self) -> ClusterView {
        let members = self.components.driver.recent_members(REGISTRATIONS_AGE_MAX).await;
        let status = self.components.driver.status();
        self.view_of(&members, &status).await
    }

    /// Builds the cluster view from `members` and the engine's `status`.
    ///
    /// The view has the nodes that MemberList reports. It adds those whose votes still count, and those that have connected
    /// since `members` was read.
    pub(crate) async fn view_of(&self, members: &Members, status: &Status) -> ClusterView {
        let node = &self.components;
        let manifest = status.manifest.clone();
        let voters = manifest.as_ref().map(|manifest| manifest.voters.clone()).unwrap_or_default();
        // Every election needs the `kept` database until a Primary has served, as after a recovery.
        let kept = manifest.as_ref().and_then(|manifest| manifest.kept.clone());
        let connected = node.peers.connected();

        let listed = members.listed(&node.registry.me.voter(), |_| false);
        let mut names: BTreeSet<NodeId> = listed.into_iter().map(|member| member.id.clone()).collect();
        names.extend(voters.iter().chain(&kept).map(|voter| voter.node_id.clone()));
        let is_returning = |id: &NodeId| members.get(id).is_some_and(|member| !member.is_removed());
        names.extend(connected.iter().map(|remote| remote.node_id.clone()).filter(is_returning));
        names.insert(node.config.node_id.clone());

        let nodes = names.into_iter().map(|node_id| {
            let member = members.get(&node_id);
            let announced = member.map(|member| &member.announced);
            let peer = status.nodes.iter().find(|peer| peer.node.node_id == node_id);
            let peer_log_end = peer.and_then(|peer| peer.held.or(peer.reported.map(|end| end.last_index)));
            let is_me = node_id == node.config.node_id;
            // A live connection is newer evidence than a cached registration.
            let remote = connected.iter().find(|remote| remote.node_id == node_id);
            let running = if is_me { Some(node.registry.me.incarnation) } else { remote.map(|peer| peer.incarnation) };

            NodeView {
                member_id: node.registry.member_id(&node_id),
                client_urls: announced.map(|announced| announced.client_urls.clone()).unwrap_or_default(),
                peer_urls: member.map(|member| member.decided.peer_urls.clone()).unwrap_or_default(),
                version: announced.map(|announced| announced.version.clone()).unwrap_or_default(),
                database: running.or(announced.map(|announced| announced.incarnation)),
                votes_with: voters.iter().find(|voter| voter.node_id == node_id).map(|voter| voter.incarnation),
                kept: kept.as_ref().filter(|voter| voter.node_id == node_id).map(|voter| voter.incarnation),
                answers: running.is_some(),
                stopped: running.is_none() && announced.is_some_and(|announced| announced.is_stopped),
                log_end: if is_me { Some(status.end) } else { peer_log_end },
                node_id,
            }
        });

        let primary = node.driver.role().leader();
        let recovered = recovered(node, status).await;
        let own_log = end_at(node, status.end).await;
        ClusterView {
            cluster_id: node.config.cluster_id.clone(),
            seen_by: node.config.node_id.clone(),
            term: manifest.as_ref().map_or(status.term, |manifest| manifest.term.max(status.term)),
            primary,
            elector: status.elector.clone(),
            quorum: manifest.as_ref().map_or(node.config.quorum, |manifest| manifest.quorum),
            copies_min: manifest.as_ref().map_or(node.config.copies_min, |manifest| manifest.copies_min),
            survives: self.survives().unwrap_or_default(),
            quorum_lost: node.driver.quorum_lost().map(|(text, _)| text),
            nodes: nodes.collect(),
            recovered,
            store: node.object_log.bucket().describe(),
            own_log,
        }
    }

    /// Transfers leadership to `to`, or to the best candidate if `to` is `None`.
    ///
    /// Returns the new Primary once it is known to serve. That is not `to` if `to` went down during its election. The
    /// error explains why this node remains Primary.
    pub async fn move_primary(&self, to: Option<NodeId>) -> Result<NodeId, RequestError> {
        let primary = self.transfer_leadership(to).await?;
        self.components.latency.hold_for_operator(&primary).await;
        Ok(primary)
    }

    /// Requests the transfer, retries transient rejections, and returns the new Primary.
    async fn transfer_leadership(&self, to: Option<NodeId>) -> Result<NodeId, RequestError> {
        let me = &self.components.config.node_id;
        if self.is_primary() && to.as_ref() == Some(me) {
            return Ok(me.clone());
        }
        let began = Instant::now();
        loop {
            // `operate` polls until another node is the Primary or the engine rejects the request.
            let transfer =
                self.components.driver.operate(OperatorRequest::MovePrimary(to.clone()), || self.other_primary());
            let why = match transfer.await {
                Ok(primary) => return Ok(primary),
                Err(why) => why,
            };
            // These rejections occur just after an election or after nodes have started.
            let is_transient = match why {
                RequestError::Rejected(Rejection::NoElector) => true,
                RequestError::Rejected(Rejection::NotCaughtUp) => to.as_ref().is_none_or(|to| self.has_vote(to)),
                _ => false,
            };
            if !is_transient || began.elapsed() >= TRANSFER_RETRY_TIMEOUT {
                return Err(why);
            }
            tokio::time::sleep(TRANSFER_RETRY_PAUSE).await;
        }
    }

    /// Changes the quorum settings in the manifest (R10), and waits for the change. `None` leaves a setting as it is.
    pub async fn set_cluster(&self, quorum: Option<i32>, copies_min: Option<usize>) -> Result<(), OperatorError> {
        let voters_max = self.components.config.voters_max;
        if let Some(quorum) = quorum.filter(|q| !(-1..=100).contains(q)) {
            return Err(OperatorError::QuorumOutOfRange(quorum));
        }
        if let Some(quorum) = quorum.filter(|q| usize::try_from(*q).is_ok_and(|q| q >= voters_max)) {
            return Err(OperatorError::QuorumNeedsMoreVoters { quorum, voters_max });
        }
        if let Some(copies) = copies_min.filter(|copies| !(1..=100).contains(copies)) {
            return Err(OperatorError::CopiesOutOfRange(copies));
        }

        self.check_stated_durability(quorum, copies_min).await?;
        if copies_min.is_some() {
            self.pin_copies_min().await?;
        }
        self.set_quorum_settings(quorum, copies_min).await
    }

    /// Refuses settings that are weaker than a member's settings state, because the Primary would raise them again.
    async fn check_stated_durability(
        &self,
        quorum: Option<i32>,
        copies_min: Option<usize>,
    ) -> Result<(), OperatorError> {
        if self.check_cached_durability(quorum, copies_min).is_ok() {
            return Ok(());
        }

        // The member that objects may have stopped since.
        self.components.driver.refresh_registrations().await;
        self.check_cached_durability(quorum, copies_min)
    }

    fn check_cached_durability(&self, quorum: Option<i32>, copies_min: Option<usize>) -> Result<(), OperatorError> {
        let registry = &self.components.registry;
        let Some(manifest) = registry.manifest() else { return Ok(()) };

        // A change that the members require may still be pending.
        let base = registry.required_durability().borrow().unwrap_or(durability::of(&manifest));
        let wanted =
            Durability { quorum: quorum.unwrap_or(base.quorum), copies_min: copies_min.unwrap_or(base.copies_min) };

        let mut objections = Vec::new();
        for (node, stated) in registry.stated_durabilities() {
            let met = wanted.meeting(stated, manifest.voters.len());
            if met.copies_min != wanted.copies_min {
                objections.push(format!("{node} states copies_min {}", met.copies_min));
            } else if met.quorum != wanted.quorum {
                objections.push(format!("{node} needs quorum {}", met.quorum));
            }
        }
        if objections.is_empty() {
            return Ok(());
        }

        Err(OperatorError::LessDurable { quorum: wanted.quorum, copies_min: wanted.copies_min, objections })
    }

    /// Like [`set_cluster`](Self::set_cluster), for values that are known to be valid.
    pub(super) async fn set_quorum_settings(
        &self,
        quorum: Option<i32>,
        copies_min: Option<usize>,
    ) -> Result<(), OperatorError> {
        self.components
            .driver
            .operate(OperatorRequest::SetCluster { quorum, copies_min }, || {
                let fits = |m: Arc<Manifest>| {
                    quorum.is_none_or(|q| m.quorum == q) && copies_min.is_none_or(|copies| m.copies_min == copies)
                };
                self.components.registry.manifest().is_some_and(fits).then_some(())
            })
            .await
            .map_err(OperatorError::Request)
    }

    /// Who elects the Primary, according to the manifest.
    pub fn elections(&self) -> Elections {
        self.components.registry.elections()
    }

    /// Whether the voters could elect a Primary without object storage now.
    pub fn elects_without_bucket(&self) -> bool {
        self.components.driver.is_delegated()
    }

    /// Who may elect a Primary now, as far as this node knows.
    pub fn electorate(&self) -> netsy_protocol::delegation::Electorate {
        self.components.driver.electorate()
    }

    /// Changes who elects the Primary (R10), and waits for the change.
    pub async fn set_elections(&self, wanted: Elections) -> Result<(), ChangeError> {
        let is_set = || (self.elections() == wanted).then_some(());
        Ok(self.components.driver.operate(OperatorRequest::SetElections(wanted), is_set).await?)
    }

    /// Removes a node that is not running from the voters and the member list, and waits until both are done.
    pub async fn remove_node(&self, gone: NodeId) -> Result<(), OperatorError> {
        let is_known = self.components.driver.refresh_registrations().await.get(&gone).is_some();
        if !is_known && !self.has_vote(&gone) {
            return Err(OperatorError::UnknownNode(gone));
        }
        if self.components.peers.connected().iter().any(|remote| remote.node_id == gone) {
            return Err(OperatorError::NodeRuns(gone));
        }

        let has_no_vote = || {
            let manifest = self.components.registry.manifest();
            manifest.is_some_and(|manifest| manifest.voters.iter().all(|voter| voter.node_id != gone))
        };
        let request = OperatorRequest::RemoveNode(gone.clone());
        self.components.driver.operate(request, || has_no_vote().then_some(())).await?;

        // The registration is marked as stopped separately. The caller's timeout bounds this wait.
        let lacks_mark = |member: &Member| !member.announced.is_stopped;
        while self.components.driver.refresh_registrations().await.get(&gone).is_some_and(lacks_mark) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }
}

/// The last entry that the latest recovery kept. This node's log determines it once that log reaches the new term.
async fn recovered(node: &Components, status: &Status) -> Option<RecoveredView> {
    let noted = status.manifest.as_ref()?.recovered?;
    let known = node.driver.log_before(noted.term);
    Some(RecoveredView { term: noted.term, kept: end_at(node, noted.index.max(known)).await })
}

/// Looks up an entry's revision and time in the local log.
pub(crate) async fn end_at(node: &Components, index: LogIndex) -> LogEnd {
    // Read only the first row: it has both, and an entry may have a million rows.
    let read = node.local.status_reads.run(move |readers| match readers.first_of_index(index)? {
        Some(first) => readers.rows_after(Position(first.0.saturating_sub(1)), 1, 1),
        None => Ok(vec![]),
    });
    let found = match read.await {
        Ok(rows) => rows.into_iter().next(),
        // The entry is compacted or has not arrived yet, or the disk hangs. So only its index is known.
        Err(error) => {
            tracing::debug!(%error, index = index.0, "a requested entry is unavailable");
            None
        }
    };
    let found = found.filter(|entry| entry.index == index);
    LogEnd { index, revision: found.as_ref().map(|e| e.revision), time: found.as_ref().map(|e| e.time) }
}
