//! What only the Primary knows about the cluster, and the peer request by which a replica gets it.

use super::progress::{BY_REPORT, Progress, progress_of};
use crate::cluster::peers::call::PeerCall;
use crate::handle::Components;
use crate::upkeep::verdict::{Restorability, RestoreState};
use bytes::Bytes;
use netsy_api::ids::{NodeId, Term};
use netsy_api::peer::{NotRun, PrimaryView as Message, primary_view as wire};
use netsy_peer::ForwardReply;
use prost::Message as _;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// A status is wanted most when the Primary hangs.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(500);
/// The status port is unauthenticated: this bounds the load that its clients put on the Primary.
const CACHE_TIME: Duration = Duration::from_secs(1);

/// The Primary's response.
#[derive(Clone)]
pub(super) struct PrimaryView(Arc<Message>);

/// The outcome of the last request, successful or not.
#[derive(Default)]
pub(crate) struct Cache(tokio::sync::Mutex<Option<Cached>>);

struct Cached {
    primary: NodeId,
    at: Instant,
    view: Option<PrimaryView>,
}

impl PrimaryView {
    /// `None` if this node is the Primary, knows none, or gets no prompt response.
    pub(super) async fn fetch(node: &Components) -> Option<Self> {
        let primary = node.driver.role().leader().filter(|primary| *primary != node.config.node_id)?;
        let mut cache = node.status_cache.primary_view.0.lock().await;
        if !cache.as_ref().is_some_and(|cached| cached.primary == primary && cached.at.elapsed() < CACHE_TIME) {
            // A client that cancels its request must not get around the bound.
            *cache = Some(Cached { primary: primary.clone(), at: Instant::now(), view: None });
            let view = tokio::time::timeout(REQUEST_TIMEOUT, request(node, &primary)).await.ok().flatten();
            *cache = Some(Cached { primary, at: Instant::now(), view });
        }
        cache.as_ref()?.view.clone()
    }

    pub(super) fn progress(&self, name: &NodeId) -> Option<Progress> {
        let log = self.0.nodes.iter().find(|node| node.node_id == name.as_str())?;
        Some(Progress { log: log.clone(), known_by: if log.reported { BY_REPORT } else { "primary" } })
    }

    pub(super) fn quorum_late(&self) -> bool {
        self.0.quorum_late
    }

    pub(super) fn restorable_range(&self) -> Option<wire::Restorable> {
        self.0.restorable
    }

    /// A state that this release does not know counts as unknown.
    pub(super) fn verdict(&self) -> Restorability {
        let view = &self.0;
        let state = RestoreState::ALL.into_iter().find(|state| state.name() == view.restore_state).unwrap_or_default();
        Restorability {
            state,
            problems: view.restore_problems.clone(),
            age: view.restore_age_ms.map(Duration::from_millis),
        }
    }

    pub(super) fn election_cause(&self, term: Term) -> Option<String> {
        self.0.elections.iter().find(|election| election.term == term.0).map(|election| election.cause.clone())
    }
}

async fn request(node: &Components, primary: &NodeId) -> Option<PrimaryView> {
    let response = node.peers.call(primary, PeerCall::PrimaryView, Bytes::new(), REQUEST_TIMEOUT).await?;
    Some(PrimaryView(Arc::new(Message::decode(response).ok()?)))
}

/// The revisions that the bucket can restore, by this node's last check. Known only on the Primary.
pub(super) fn restorable_range(node: &Components) -> Option<wire::Restorable> {
    let start = node.bucket_checker.status().history_start?;
    let to_revision = node.local.uploaded().revision.0;
    Some(wire::Restorable { from_revision: start.revision.0, from_ms: start.time.map(|time| time.0), to_revision })
}

/// Responds to a replica's request.
pub(crate) async fn serve(node: Arc<Components>) -> ForwardReply {
    if !node.driver.role().is_primary() {
        return ForwardReply::NotRun(NotRun::default());
    }

    let status = node.driver.status();
    let me = &node.config.node_id;
    let others = status.nodes.iter().map(|known| &known.node.node_id).filter(|name| *name != me);
    let names: Vec<&NodeId> = others.chain([me]).collect();
    let progress = progress_of(&node, &status, Some(me), &names).await;

    let elections = node.driver.elections().into_iter();
    let elections = elections.filter_map(|seen| Some(wire::Election { term: seen.term.0, cause: seen.why? }));

    let verdict = node.bucket_checker.verdict();
    let view = Message {
        nodes: progress.into_iter().flatten().map(|progress| progress.log).collect(),
        quorum_late: status.quorum_late,
        restorable: restorable_range(&node),
        elections: elections.collect(),
        restore_state: verdict.state.name().to_owned(),
        restore_problems: verdict.problems,
        restore_age_ms: verdict.age.map(|age| age.as_millis() as u64),
    };
    ForwardReply::Answer(view.encode_to_vec().into())
}
