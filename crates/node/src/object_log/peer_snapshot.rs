//! A snapshot that is read from a peer's database, for a replica that is too far behind and cannot reach the bucket.
//!
//! It has the rows of a snapshot in the bucket, as of the newest point of the object log that the peer knows. The replica
//! therefore keeps every entry that may still have to be uploaded.

use super::loader::{LoadEvents, Loader};
use super::restore_sink::{EngineSink, check_free_space};
use crate::cluster::peers::call::PeerCall;
use crate::error::{StartError, TaskError};
use crate::host::blocking;
use crate::host::random::random_128;
use crate::log::progress::known_point;
use crate::replication::wire;
use crate::telemetry::outage::Call;
use bytes::Bytes;
use netsy_api::ids::{LogIndex, NodeId};
use netsy_api::peer::{NotRun, SnapshotPage, SnapshotPageRequest};
use netsy_bucket::control::manifest::TermRun;
use netsy_bucket::format::{PartBuilder, decode_part};
use netsy_localdb::StableScan;
use netsy_peer::ForwardReply;
use netsy_peer::engine_wire::{run_from_wire, run_to_wire};
use netsy_protocol::event::CallId;
use netsy_protocol::reconcile::Run;
use netsy_runtime::simulation::limit;
use parking_lot::Mutex;
use prost::Message;
use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// A transfer without a request for this long is dropped, because its scan keeps copies of the rows that compaction deletes.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
const PAGE_ROWS: usize = 4096;
const PAGE_BYTES: usize = 2 << 20;

/// The transfers that this node serves, at most one for each peer.
#[derive(Default)]
pub(crate) struct Transfers(Mutex<BTreeMap<NodeId, Transfer>>);

struct Transfer {
    /// The only request that continues it.
    next: SnapshotPageRequest,
    scan: StableScan,
    /// The snapshot last installed when it began. Another one replaces the rows that it reads.
    installed: LogIndex,
}

impl Loader {
    /// Responds to a peer's request for a page.
    pub(crate) async fn serve_snapshot(self: &Arc<Self>, from: &NodeId, request: Bytes) -> ForwardReply {
        match self.next_page(from, request).await {
            Ok(page) => ForwardReply::Answer(page.encode_to_vec().into()),
            Err(why) => {
                tracing::info!(event = "peer_snapshot_refused", peer = %from, %why, "could not send a snapshot to a peer");
                ForwardReply::NotRun(NotRun::default())
            }
        }
    }

    async fn next_page(self: &Arc<Self>, from: &NodeId, request: Bytes) -> Result<SnapshotPage, TaskError> {
        let request = SnapshotPageRequest::decode(request)?;
        let running = self.transfers.0.lock().remove(from).filter(|transfer| transfer.next == request);
        let (page, mut transfer) = match running {
            _ if request.page == 0 => self.begin_transfer(request).await?,
            Some(transfer) => (SnapshotPage { part: self.read_part(&transfer).await?, ..Default::default() }, transfer),
            None => return Err(TaskError::Missing(format!("page {} belongs to no running transfer", request.page))),
        };
        if request.page == 0 || !page.part.is_empty() {
            transfer.next.page += 1;
            self.keep_until_idle(from.clone(), transfer);
        }
        Ok(page)
    }

    async fn begin_transfer(&self, next: SnapshotPageRequest) -> Result<(SnapshotPage, Transfer), TaskError> {
        // Rows are deleted only for entries up to the recorded point, so the database has all of that point's state.
        let _no_deletions = self.local.deletions.lock().await;
        let local = self.local.clone();
        let state = self.state.clone();
        let begun = self.log_thread.with(move |db| {
            let covers = known_point(db, &local.readers)?.filter(|point| point.last_index.0 > 0);
            let covers = covers
                .ok_or_else(|| TaskError::Missing("this node does not know where the object log ends".to_owned()))?;
            let runs = local.runs_through(&covers).into_iter();
            let runs = runs.map(|TermRun { term, last_index }| run_to_wire(Run { term, last_index })).collect();
            let database_bytes = local.readers.in_use_bytes()?;
            let scan = local.readers.begin_stable_scan(covers.next_position);
            let page = SnapshotPage { covers: Some(wire::point(&covers)), runs, part: Bytes::new(), database_bytes };
            Ok((page, Transfer { next, scan, installed: state.store.installed() }))
        });
        begun.await?
    }

    /// Empty after the last row.
    async fn read_part(&self, transfer: &Transfer) -> Result<Bytes, TaskError> {
        let scan = transfer.scan.clone();
        let mut part = PartBuilder::new(&self.registry.identity.cluster_name);
        let encoded = blocking(move || {
            let rows = scan.next_rows(limit(PAGE_ROWS, 8), PAGE_BYTES)?;
            if rows.is_empty() {
                return Ok(Bytes::new());
            }
            rows.iter().try_for_each(|row| part.push(row).map(drop))?;
            Ok(part.finish()?.encode().file.bytes)
        });
        let encoded = encoded.await?;
        if self.state.store.installed() != transfer.installed {
            return Err(TaskError::Missing("a snapshot has replaced the local database".to_owned()));
        }
        encoded
    }

    fn keep_until_idle(self: &Arc<Self>, peer: NodeId, transfer: Transfer) {
        let loader = self.clone();
        let next = transfer.next;
        self.transfers.0.lock().insert(peer.clone(), transfer);
        self.host.spawn_until_stop("an idle snapshot transfer", async move {
            tokio::time::sleep(IDLE_TIMEOUT).await;
            loader.transfers.0.lock().retain(|node, transfer| *node != peer || transfer.next != next);
        });
    }

    /// Reads a snapshot from `peer` and offers it to the engine.
    pub(super) async fn load_from_peer(
        &self,
        peer: &NodeId,
        driver: &dyn LoadEvents,
        call: CallId,
        waiting: &mut Call<'_>,
    ) -> Result<(), StartError> {
        let invalid = |why: &dyn Display| StartError::Peers(format!("the snapshot of {peer} is invalid: {why}"));
        let transfer = random_128()? as u64;
        let read = async |page| {
            let request = SnapshotPageRequest { transfer, page }.encode_to_vec().into();
            let response = self.peers.call(peer, PeerCall::SnapshotPage, request, REQUEST_TIMEOUT).await;
            let response = response.ok_or_else(|| StartError::Peers(format!("{peer} did not send page {page}")))?;
            SnapshotPage::decode(response).map_err(|error| invalid(&error))
        };

        let first = read(0).await?;
        let covers = wire::from_point(first.covers).map_err(|error| invalid(&error))?;
        let covers = covers.ok_or_else(|| invalid(&"it names no point of the object log"))?;
        let runs = first.runs.into_iter().map(|run| run_from_wire(Some(run)).map_err(|error| invalid(&error)));
        let runs = runs.map(|run| run.map(|Run { term, last_index }| TermRun { term, last_index }));
        let runs = runs.collect::<Result<_, _>>()?;

        if driver.term_at(covers.last_index) == Some(covers.last_term) {
            return Ok(());
        }
        // This checks only if an earlier attempt has filled the disk.
        check_free_space(self, covers.last_index, first.database_bytes).await?;

        tracing::info!(event = "peer_snapshot_begun", %peer, snapshot = covers.last_index.0, "restoring from a peer");
        let mut sink = EngineSink::new(self, driver, call, waiting);
        sink.begin_rows(covers, runs).await?;
        for page in 1.. {
            let part = read(page).await?.part;
            if part.is_empty() {
                break;
            }
            sink.rows(blocking(move || decode_part(&part)).await?.map_err(|error| invalid(&error))?.rows).await?;
        }

        sink.install().await?;
        sink.stored().await?;
        self.local.observe_uploaded(covers);
        tracing::info!(event = "peer_snapshot_done", %peer, rows = sink.rows, "restored from a peer");
        Ok(())
    }
}
