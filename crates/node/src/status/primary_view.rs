//! What only the Primary knows about the cluster, and the peer request by which a replica gets it.

use super::view::progress_of;
use crate::cluster::peers::call::PeerCall;
use crate::handle::Components;
use crate::status::view::{KnownBy, Progress, Restorable};
use crate::upkeep::verdict::{Evidence, Restorability, RestoreState};
use bytes::Bytes;
use netsy_api::ids::{LogIndex, NodeId, Revision, Term, UnixMillis};
use netsy_api::peer::{NotRun, PrimaryView as Message, primary_view as wire};
use netsy_bucket::verify::HistoryStart;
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
        let node = self.0.nodes.iter().find(|node| node.node_id == name.as_str())?;
        Some(Progress {
            held: LogIndex(node.log_end),
            known_by: if node.reported { KnownBy::Report } else { KnownBy::Primary },
            lag: node.lag_entries,
            not_uploaded: node.unarchived_entries,
            not_uploaded_age: node.unarchived_age_ms.map(Duration::from_millis),
        })
    }

    pub(super) fn quorum_late(&self) -> bool {
        self.0.quorum_late
    }

    pub(super) fn restorable(&self) -> Option<Restorable> {
        let range = self.0.restorable.as_ref()?;
        let from = HistoryStart { revision: Revision(range.from_revision), time: range.from_ms.map(UnixMillis) };
        Some(Restorable { from, to: Revision(range.to_revision) })
    }

    pub(super) fn bucket_damage(&self) -> Option<String> {
        self.0.bucket_damage.clone()
    }

    pub(super) fn verdict(&self) -> Restorability {
        let view = &self.0;
        match RestoreState::ALL.into_iter().find(|state| state.name() == view.restore_state) {
            Some(state) => Restorability {
                state,
                problems: view.restore_problems.clone(),
                age: view.restore_age_ms.map(Duration::from_millis),
            },
            None => Evidence { damage: view.bucket_damage.as_deref(), ..Evidence::default() }.judge(),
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
    let nodes = names.iter().zip(progress).filter_map(|(name, progress)| {
        progress.map(|progress| wire::Node {
            node_id: name.as_str().to_owned(),
            log_end: progress.held.0,
            reported: progress.known_by == KnownBy::Report,
            lag_entries: progress.lag,
            unarchived_entries: progress.not_uploaded,
            unarchived_age_ms: progress.not_uploaded_age.map(|age| age.as_millis() as u64),
        })
    });

    let elections = node.driver.elections().into_iter();
    let elections = elections.filter_map(|seen| Some(wire::Election { term: seen.term.0, cause: seen.why? }));

    let verdict = node.bucket_checker.verdict();
    let view = Message {
        nodes: nodes.collect(),
        quorum_late: status.quorum_late,
        restorable: Restorable::of(&node).map(|Restorable { from, to }| wire::Restorable {
            from_revision: from.revision.0,
            from_ms: from.time.map(|time| time.0),
            to_revision: to.0,
        }),
        bucket_damage: node.bucket_checker.status().damage,
        elections: elections.collect(),
        restore_state: verdict.state.name().to_owned(),
        restore_problems: verdict.problems,
        restore_age_ms: verdict.age.map(|age| age.as_millis() as u64),
    };
    ForwardReply::Answer(view.encode_to_vec().into())
}
