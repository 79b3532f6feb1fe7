//! What a node remembers for those who look at the cluster: the last elections it saw, the last snapshots in the bucket.

use crate::clock::unix_millis;
use crate::node::Inner;
use crate::overview::primary_view;
use netsy_api::ids::{LogIndex, NodeId, Revision, Term, UnixMillis};
use netsy_objects::read::ReadError;
use netsy_objects::snapshot::{list_snapshots, read_snapshot_manifest};
use netsy_protocol::status::Status;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// Elections that are remembered.
const ELECTIONS_MAX: usize = 10;
/// Snapshots that are shown.
const SNAPSHOTS_MAX: usize = 5;
/// The bucket is asked for snapshots this often, while somebody looks.
const SNAPSHOTS_EVERY: Duration = Duration::from_secs(30);
/// Who looks first waits this long for what the bucket says.
const FIRST_LOOK_MAX: Duration = Duration::from_secs(1);

/// A Primary that began to serve, as this node noticed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ElectionSeen {
    /// Its term.
    pub term: Term,
    /// Who.
    pub primary: NodeId,
    /// When this node knew that it serves.
    pub at: UnixMillis,
    /// Why there was an election; only the Elector that held it knows.
    pub why: Option<String>,
    /// How long this node knew of no Primary before; zero: it did not miss one. `None`: it had just started.
    pub without_primary: Option<Duration>,
}

/// A snapshot in the bucket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotSeen {
    /// The last entry it covers.
    pub index: LogIndex,
    /// The revision there.
    pub revision: Revision,
    /// Its rows.
    pub rows: u64,
    /// Who wrote it.
    pub node_id: NodeId,
    /// When it was begun, by the writer's clock.
    pub at: UnixMillis,
}

/// See the module.
pub(crate) struct Chronicle {
    pub(crate) begun: Instant,
    /// Whoever reaches the health port may look: the database is read for one of them at a time.
    pub(crate) looking: tokio::sync::Mutex<()>,
    pub(crate) primary_view: primary_view::Cache,
    elections: Mutex<Elections>,
    /// When the bucket is to be asked again.
    next_look: Mutex<Instant>,
    /// `None`: the bucket has not said yet.
    snapshots: watch::Sender<Option<Arc<Vec<SnapshotSeen>>>>,
}

#[derive(Default)]
struct Elections {
    /// The newest last.
    seen: VecDeque<ElectionSeen>,
    /// The last election that this node began as Elector.
    began: Option<(Term, &'static str)>,
    missed_since: Option<Instant>,
}

impl Chronicle {
    pub(crate) fn new() -> Self {
        let now = Instant::now();
        Self {
            begun: now,
            looking: tokio::sync::Mutex::default(),
            primary_view: primary_view::Cache::default(),
            elections: Mutex::default(),
            next_look: Mutex::new(now),
            snapshots: watch::Sender::new(None),
        }
    }

    /// This node, the Elector, begins an election.
    pub(crate) fn election_began(&self, term: Term, why: &'static str) {
        self.elections.lock().began = Some((term, why));
    }

    /// It was won in this term, which may be above the one that it began for.
    pub(crate) fn elected(&self, term: Term) {
        if let Some((began, _)) = &mut self.elections.lock().began {
            *began = term;
        }
    }

    /// To be called again and again: notes who serves.
    pub(crate) fn look(&self, status: &Status) {
        let serving = status.primary.as_ref().filter(|_| status.primary_ready);
        let serving = serving.map(|(term, process)| (*term, &process.node_id));
        self.elections.lock().look(serving, Instant::now(), unix_millis());
    }

    /// The newest first.
    pub(crate) fn elections(&self) -> Vec<ElectionSeen> {
        self.elections.lock().seen.iter().rev().cloned().collect()
    }
}

impl Elections {
    fn look(&mut self, serving: Option<(Term, &NodeId)>, now: Instant, at: UnixMillis) {
        let Some((term, primary)) = serving else {
            if !self.seen.is_empty() {
                self.missed_since.get_or_insert(now);
            }
            return;
        };
        let missed_since = self.missed_since.take();
        if self.seen.back().is_some_and(|last| last.term >= term) {
            return;
        }
        if self.seen.len() == ELECTIONS_MAX {
            self.seen.pop_front();
        }
        self.seen.push_back(ElectionSeen {
            term,
            primary: primary.clone(),
            at,
            why: self.began.filter(|(began, _)| *began == term).map(|(_, why)| why.to_owned()),
            without_primary: (!self.seen.is_empty())
                .then(|| missed_since.map_or(Duration::ZERO, |since| now.saturating_duration_since(since))),
        });
    }
}

/// The newest snapshots in the bucket, the newest first, as it said half a minute ago at most where it answers; `None`: it
/// has not said yet.
pub(crate) async fn snapshots(node: &Arc<Inner>) -> Option<Arc<Vec<SnapshotSeen>>> {
    let chronicle = &node.chronicle;
    let now = Instant::now();
    let due = {
        let mut next = chronicle.next_look.lock();
        let due = now >= *next;
        if due {
            *next = now + SNAPSHOTS_EVERY;
        }
        due
    };
    if due {
        let mut told = chronicle.snapshots.subscribe();
        let looking = node.clone();
        node.spawn("a look at the snapshots", async move {
            tokio::select! {
                () = looking.wait_ended() => {}
                found = newest(&looking) => match found {
                    Ok(found) => {
                        looking.chronicle.snapshots.send_replace(Some(Arc::new(found)));
                    }
                    // Whoever looks is told how the bucket is; the log has it from those that need it.
                    Err(error) => tracing::debug!(%error, "could not list the snapshots in the bucket"),
                },
            }
        });
        // Too late: whoever looks next sees it.
        let _ = tokio::time::timeout(FIRST_LOOK_MAX, told.changed()).await;
    }
    chronicle.snapshots.borrow().clone()
}

async fn newest(node: &Inner) -> Result<Vec<SnapshotSeen>, ReadError> {
    let known = node.chronicle.snapshots.borrow().clone().unwrap_or_default();
    let mut found = vec![];
    for index in list_snapshots(&*node.bucket).await?.into_iter().rev().take(SNAPSHOTS_MAX) {
        // One that is there never changes.
        if let Some(known) = known.iter().find(|known| known.index == index) {
            found.push(known.clone());
            continue;
        }
        match read_snapshot_manifest(&*node.bucket, &node.config.cluster_id, index).await {
            Ok(manifest) => found.push(SnapshotSeen {
                index,
                revision: manifest.revision,
                rows: manifest.rows,
                node_id: manifest.node_id,
                at: manifest.created_at,
            }),
            Err(error @ ReadError::Store(_)) => return Err(error),
            // Cleaned up since, or damaged, which clean-up and restores tell of.
            Err(error) => tracing::debug!(%error, index = index.0, "could not describe a snapshot"),
        }
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_term_is_noted_once_with_how_long_nobody_served() {
        let (mut elections, begun) = (Elections::default(), Instant::now());
        let name = |name| NodeId::new(name).expect("valid");
        let (a, b) = (name("a"), name("b"));
        let look = |elections: &mut Elections, serving: Option<(Term, &NodeId)>, ms: u64| {
            elections.look(serving, begun + Duration::from_millis(ms), UnixMillis(ms as i64));
        };
        look(&mut elections, None, 0);
        look(&mut elections, Some((Term(3), &a)), 500);
        look(&mut elections, Some((Term(3), &a)), 600);
        // Missed for a moment: it is the same Primary.
        look(&mut elections, None, 700);
        look(&mut elections, Some((Term(3), &a)), 800);
        elections.began = Some((Term(4), "the Primary has stopped"));
        look(&mut elections, None, 1_000);
        look(&mut elections, None, 1_100);
        look(&mut elections, Some((Term(4), &b)), 1_250);
        // Another Elector's.
        look(&mut elections, Some((Term(5), &a)), 2_000);
        // Late word of an old one.
        look(&mut elections, Some((Term(4), &b)), 2_100);
        let seen = |term, primary: &NodeId, at, why: Option<&str>, without| ElectionSeen {
            term: Term(term),
            primary: primary.clone(),
            at: UnixMillis(at),
            why: why.map(str::to_owned),
            without_primary: without,
        };
        let expected = [
            seen(3, &a, 500, None, None),
            seen(4, &b, 1_250, Some("the Primary has stopped"), Some(Duration::from_millis(250))),
            seen(5, &a, 2_000, None, Some(Duration::ZERO)),
        ];
        assert_eq!(elections.seen, expected);
        for term in 6..40 {
            look(&mut elections, Some((Term(term), &a)), 3_000);
        }
        assert_eq!((elections.seen.len(), elections.seen[0].term), (ELECTIONS_MAX, Term(30)));
    }
}
