//! Loads what the local database lacks of the object log (R4, R7).
//!
//! Each part is offered to the engine, which decides what is stored and what is truncated.

use super::peer_snapshot::Transfers;
use super::restore_sink::{Covers, EngineSink};
use super::{gap, last_chunk, rules};
use crate::apply::AppliedState;
use crate::cluster::Registry;
use crate::cluster::manifest::authority::Authority;
use crate::cluster::manifest::convert::failed_call;
use crate::cluster::peers::PeerLinks;
use crate::error::StartError;
use crate::host::{Host, failpoint};
use crate::log::LocalLog;
use crate::log::progress::{contains, known_point};
use crate::log::term_starts::TermStart;
use crate::telemetry::metrics::Metrics;
use crate::telemetry::outage::Call;
use crate::telemetry::{BucketHealth, record_outcome};
use crate::write::LogThread;
use crate::write::queue::Payload;
use netsy_api::ids::{ChunkSeq, LogIndex, NodeId, Term};
use netsy_bucket::format::LogPoint;
use netsy_bucket::log::{ListedChunk, LogListing, NewChunk, ObjectLog};
use netsy_bucket::snapshot::restore::{CaughtUp, catch_up, listed_after, restore};
use netsy_protocol::event::{BucketResult, CallId, ChunkMeta, LocalSeq, LogPiece};
use netsy_protocol::reconcile::Run;
use netsy_runtime::low_priority::Urgent;
use parking_lot::Mutex;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::Instant;
/// Initial backoff after a refused load. The cause needs a repair, and each attempt rereads everything before it.
const REFUSED_PAUSE: Duration = Duration::from_millis(100);
const REFUSED_PAUSE_MAX: Duration = Duration::from_secs(5);
/// A prefetched LIST older than this is stale and is not used.
const PREFETCH_AGE_MAX: Duration = Duration::from_secs(1);
/// A prefetched LIST that takes this long after the takeover began may be stalled, so a new one is issued.
const PREFETCH_WAIT_MAX: Duration = Duration::from_millis(500);
/// How often a load checks whether the bucket has become unreachable.
const OUTAGE_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// What the [`Loader`] needs from the driver.
pub(crate) trait LoadEvents: Sync {
    /// Whether this node has won an election, so that the cluster is waiting for it.
    fn is_elected(&self) -> bool;
    /// The term of an entry that the engine has accepted, durable or not.
    fn term_at(&self, index: LogIndex) -> Option<Term>;
    /// The peer to read a snapshot from, while the bucket is unreachable.
    fn snapshot_source(&self) -> Option<NodeId>;
    /// The Primary, if this node is a replica.
    fn followed(&self) -> Option<NodeId>;
    /// This node's term, if the voters elected it.
    fn leads_from_disks(&self) -> Option<Term>;
    /// Whether this node is the Primary and has applied the entries of earlier terms.
    fn serves(&self) -> bool;
    /// Ends `term`, because the bucket has what this node lacks.
    fn bucket_is_ahead(&self, term: Term, found: &str);
    /// Offers a part of the log. Returns the last local operation that results from it.
    fn offer(&self, call: CallId, piece: LogPiece, payload: Payload) -> Option<LocalSeq>;
    /// The object log has another term with the number of this one (R22).
    fn term_reused(&self, call: CallId, own: TermStart);
    fn halt(&self, why: String);
}

pub(crate) struct Loader {
    pub(crate) host: Arc<Host>,
    pub(crate) object_log: ObjectLog,
    pub(crate) state: Arc<AppliedState>,
    pub(crate) local: Arc<LocalLog>,
    pub(crate) log_thread: Arc<LogThread>,
    pub(crate) registry: Arc<Registry>,
    pub(crate) peers: Arc<PeerLinks>,
    pub(crate) health: Arc<BucketHealth>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) data_dir: PathBuf,
    pub(crate) progress: LoadProgress,
    pub(crate) transfers: Transfers,
}

/// The object log's last observed end, and the seal written there.
#[derive(Default)]
pub(crate) struct LoadProgress {
    pub(super) loaded: Mutex<Option<LogPoint>>,
    pub(super) seal: Mutex<Option<(NewChunk, LogPoint)>>,
    /// The current backoff after refused loads.
    pause: Mutex<Duration>,
    /// Set if the last snapshot that was read did not fit on the disk.
    pub(super) disk_full: AtomicBool,
    /// The last failed load was caused by the local database, not by the bucket.
    failed_locally: AtomicBool,
    prefetch: Mutex<Option<Prefetch>>,
}

/// A LIST issued ahead of a takeover.
struct Prefetch {
    begun: Instant,
    /// The chunk after which the listing starts, and the listing.
    listing: oneshot::Receiver<(ChunkSeq, LogListing)>,
}

impl LoadProgress {
    /// Records why a load failed, and returns whether the cause is on this node.
    fn record_failure(&self, error: &StartError) -> bool {
        if matches!(error, StartError::Database(error) if error.is_disk_full()) {
            self.disk_full.store(true, Ordering::Relaxed);
        }
        let is_local = matches!(error, StartError::Database(_) | StartError::Local(_) | StartError::Thread(_));
        self.failed_locally.store(is_local, Ordering::Relaxed);
        is_local
    }

    /// How long to wait before reporting a load's `result`.
    pub(crate) fn pause_after(&self, result: &BucketResult) -> Duration {
        let mut pause = self.pause.lock();
        let refused = matches!(result, BucketResult::Refused(_));
        *pause = if refused { (*pause * 2).clamp(REFUSED_PAUSE, REFUSED_PAUSE_MAX) } else { Duration::ZERO };
        *pause
    }

    /// Whether the last load was refused, so that the next one will probably be too.
    pub(crate) fn was_refused(&self) -> bool {
        !self.pause.lock().is_zero()
    }

    /// Whether the last refused load was caused by the local database.
    pub(crate) fn is_refused_here(&self) -> bool {
        self.failed_locally.load(Ordering::Relaxed)
    }

    /// The log's end after seal `seq`, if that is the latest seal.
    pub(crate) fn sealed(&self, seq: ChunkSeq) -> Option<LogPoint> {
        self.seal.lock().as_ref().map(|(_, after)| *after).filter(|after| after.seq == seq)
    }
}

impl Loader {
    /// The newest point, from memory or the database, up to which the local log is known to equal the object log.
    pub(super) async fn newest_known_point(&self) -> Result<Option<LogPoint>, StartError> {
        let tail = self.local.uploaded();
        let readers = self.local.readers.clone();
        self.log_thread
            .with(move |db| {
                let recorded = known_point(db, &readers)?;
                let tail = (tail.seq.0 > 0 && contains(db, &tail)).then_some(tail);
                Ok(recorded.into_iter().chain(tail).max_by_key(|point| (point.term, point.seq)))
            })
            .await?
    }

    /// Prefetches the first LIST of a likely takeover (decision 0012). In a leadership transfer, `source` is the outgoing
    /// Primary and the end of its log.
    pub(crate) fn list_ahead(self: &Arc<Self>, source: Option<(NodeId, Run)>) {
        let (send_listing, listing) = oneshot::channel();
        *self.progress.prefetch.lock() = Some(Prefetch { begun: Instant::now(), listing });

        let loader = self.clone();
        self.host.spawn("the LIST of a take-over", async move {
            let list = async {
                let Some(from) = loader.newest_known_point().await? else { return Ok(None) };
                let after = listed_after(from.seq);
                Ok(Some((after, loader.object_log.list_chunks(after).await?)))
            };
            let last_chunk = async {
                let (primary, end) = source?;
                last_chunk::request(&loader.peers, &primary, end).await
            };

            let (mut listed, last_chunk): (Result<_, StartError>, _) = futures::join!(list, last_chunk);
            // The outgoing Primary's last chunk may have been uploaded after the LIST.
            if let (Ok(Some((_, listing))), Some(last)) = (&mut listed, last_chunk) {
                loader.local.observe_uploaded(last);
                if listing.end().next() == last.seq {
                    listing.chunks.push(ListedChunk { seq: last.seq, bytes: 0 });
                }
            }

            match listed {
                // Sending fails if the takeover did not wait for it.
                Ok(Some(listing)) => drop(send_listing.send(listing)),
                Ok(None) => {}
                // The takeover issues its own LIST and reports that result.
                Err(error) => tracing::debug!(%error, "could not list the object log ahead of a takeover"),
            }
        });
    }

    /// The prefetched listing and the chunk after which it starts, unless it is stale.
    async fn take_prefetched(&self) -> Option<(ChunkSeq, LogListing)> {
        let prefetch = self.progress.prefetch.lock().take()?;
        if prefetch.begun.elapsed() > PREFETCH_AGE_MAX {
            return None;
        }
        tokio::time::timeout(PREFETCH_WAIT_MAX, prefetch.listing).await.ok()?.ok()
    }

    /// Loads the part of the object log that the local database lacks.
    ///
    /// Where the voters elect, a replica that cannot reach the bucket reads a snapshot from its Primary instead.
    pub(crate) async fn load_log(&self, driver: &dyn LoadEvents, call: CallId) -> BucketResult {
        if self.registry.store.authority() == Authority::Bucket {
            return self.load_from_bucket(driver, call).await;
        }
        let outage = async {
            loop {
                match driver.snapshot_source() {
                    Some(peer) => return peer,
                    None => tokio::time::sleep(OUTAGE_POLL_INTERVAL).await,
                }
            }
        };
        let peer = tokio::select! {
            biased;
            peer = outage => peer,
            result = self.load_from_bucket(driver, call) => return result,
        };
        self.load_from_primary(&peer, driver, call).await
    }

    async fn load_from_primary(&self, peer: &NodeId, driver: &dyn LoadEvents, call: CallId) -> BucketResult {
        let Err(error) = self.load_from_peer(peer, driver, call, &mut self.health.log.call_to_peer()).await else {
            self.progress.disk_full.store(false, Ordering::Relaxed);
            return BucketResult::Unknown;
        };
        tracing::warn!(event = "peer_snapshot_failed", %peer, %error, "could not restore from a peer; retrying");
        // A refusal is retried with a backoff, and readiness reports it.
        if !self.host.is_ended() && self.progress.record_failure(&error) {
            failed_call(error)
        } else {
            BucketResult::Unknown
        }
    }

    /// Loads the object log, and decides how to continue if the bucket has lost objects.
    async fn load_from_bucket(&self, driver: &dyn LoadEvents, call: CallId) -> BucketResult {
        let _urgent = driver.is_elected().then(Urgent::begin);
        let mut waiting = self.health.log.call();
        let began = Instant::now();
        let reach = self.registry.store.reach();
        let shows_loss =
            |loaded: &_| self.registry.store.authority() == Authority::Disks && gap::has_lost_objects(loaded, reach);

        let mut loaded = self.load_whole(driver, call, &mut waiting).await;
        if loaded.is_ok() && shows_loss(&loaded) {
            // The first attempt may have used a prefetched listing.
            loaded = self.load_whole(driver, call, &mut waiting).await;
        }

        // R29: the voters' disks hold the log, whatever the bucket has lost.
        if shows_loss(&loaded) {
            if let Some(term) = driver.leads_from_disks()
                && rules::continues_after_gap()
            {
                waiting.responded();
                return self.continue_after_gap(term, driver).await.unwrap_or_else(failed_call);
            }
            if let Some(primary) = driver.followed() {
                waiting.responded();
                drop(waiting);
                // This restores from a snapshot that the Primary sends, and returns `Unknown` even on success.
                return self.load_from_primary(&primary, driver, call).await;
            }

            // The Elector chose this node.
            if driver.is_elected() {
                // True means that the next load starts after the object log's last gap.
                match self.cross_gap(driver).await {
                    Ok(true) => loaded = self.load_whole(driver, call, &mut waiting).await,
                    Ok(false) => {}
                    Err(error) => loaded = Err(error),
                }
            }

            // `Diverged` would halt this node below. It must keep running, because the voters may still elect.
            loaded = loaded.map_err(|error| match error {
                StartError::Diverged(why) => StartError::Config(why),
                other => other,
            });
        }

        self.metrics.log_reads.ended(began, &loaded);
        record_outcome(&mut waiting, loaded.as_ref().err());

        let progress = &self.progress;
        match loaded {
            Ok(point) => {
                progress.disk_full.store(false, Ordering::Relaxed);
                *progress.loaded.lock() = Some(point);
                self.local.observe_uploaded(point);
                failpoint::hit("start.adopted");
                BucketResult::Loaded((point.seq.0 > 0).then(|| fact(&point)))
            }
            // The node is stopping; neither the bucket nor the database is at fault.
            Err(StartError::Local(why)) if self.host.is_ended() => {
                tracing::debug!(%why, "stopped reading the object log");
                BucketResult::Unknown
            }
            Err(error) => {
                progress.record_failure(&error);
                if let StartError::Diverged(why) = &error {
                    driver.halt(why.clone());
                }
                failed_call(error)
            }
        }
    }

    /// Like [`load`](Self::load), but a Primary-elect refuses a log that ends before its known reach (R14).
    async fn load_whole(
        &self,
        driver: &dyn LoadEvents,
        call: CallId,
        waiting: &mut Call<'_>,
    ) -> Result<LogPoint, StartError> {
        // Taken before the listing, which a Primary that is still uploading could otherwise overtake.
        let reach = match self.registry.store.reach() {
            Some(reach) if rules::must_check_reach(driver.is_elected()) => Some(reach),
            _ => None,
        };
        let missed_reach =
            |end: &LogPoint| reach.filter(|r| r.last_index > end.last_index.max(self.local.durable_index()));

        let mut end = self.load(driver, call, waiting).await?;
        if missed_reach(&end).is_some() {
            // The first attempt may have used a prefetched listing.
            end = self.load(driver, call, waiting).await?;
        }

        let Some(reach) = missed_reach(&end) else { return Ok(end) };
        Err(StartError::Config(format!(
            "the object log in {} is incomplete: it ends at entry {} (revision {}), but is known to have reached entry {} \
             (revision {}). Put the missing objects back or finish the copy; to continue without them, run `netsy restore \
             --allow-incomplete --from` this bucket into an empty prefix",
            self.object_log.bucket().describe(),
            end.last_index,
            end.revision,
            reach.last_index,
            reach.revision
        )))
    }

    /// Catches up from the newest known point, or else restores from the newest snapshot. Returns the object log's end.
    async fn load(
        &self,
        driver: &dyn LoadEvents,
        call: CallId,
        waiting: &mut Call<'_>,
    ) -> Result<LogPoint, StartError> {
        // First, because it may advance the known point.
        let prefetched = self.take_prefetched().await;

        // An empty database starts from the newest snapshot.
        let from = self.newest_known_point().await?.filter(|from| from.seq.0 > 0);
        if let Some(from) = from {
            let mut sink = EngineSink::new(self, driver, call, waiting);
            let listed = prefetched.filter(|(after, _)| *after <= listed_after(from.seq)).map(|(_, listing)| listing);
            // Resume from a snapshot only where both logs are known to match.
            match catch_up(&self.object_log, from, from.last_index, listed, &mut sink).await {
                Ok(CaughtUp::End(point)) => {
                    sink.stored().await?;
                    return Ok(point);
                }
                Ok(CaughtUp::NeedsSnapshot) => {}
                Ok(CaughtUp::Shorter) => {
                    return Err(StartError::Diverged(format!(
                        "the object log ends before chunk {}, which this node knows was written: check the bucket and \
                     storage.key_prefix",
                        from.seq
                    )));
                }
                Err(error) => return Err(sink.into_error(error)),
            }
        }

        let started = Instant::now();
        let mut sink = EngineSink::new(self, driver, call, waiting);
        let restored = match restore(&self.object_log, &mut sink).await {
            Ok(restored) => restored,
            Err(error) => {
                // Keep the part of the log that was read, so that the next attempt resumes there.
                let is_building_from_log =
                    sink.building.as_ref().is_some_and(|building| matches!(building.covers, Covers::Log(_)));
                if sink.error.is_none() && is_building_from_log {
                    sink.install().await?;
                    sink.stored().await?;
                }
                return Err(sink.into_error(error));
            }
        };

        for wrong in &restored.passed_over {
            tracing::warn!(
                event = "object_wrong_in_restore",
                %wrong,
                "an object in the bucket is corrupt; the state was restored without it"
            );
        }

        // Any further delay comes from the local disk, not from the bucket.
        sink.waiting.responded();
        sink.install().await?;
        sink.stored().await?;

        if sink.rows + sink.entries > 0 {
            tracing::info!(
                event = "restore_done",
                rows = sink.rows,
                entries = sink.entries,
                seconds = started.elapsed().as_secs_f64(),
                "restored from the bucket"
            );
        }
        failpoint::hit("restore.loaded");
        Ok(restored.end)
    }
}

pub(super) fn fact(point: &LogPoint) -> ChunkMeta {
    ChunkMeta { seq: point.seq, term: point.term, last_index: point.last_index }
}
