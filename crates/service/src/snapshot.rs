//! etcdserverpb.Maintenance/Snapshot: the state as an etcd database file, followed by its SHA-256.

use crate::auth::access::Access;
use crate::body::Body;
use crate::context::RequestContext;
use crate::deadline::until;
use crate::errors::{server_stopped, status, timed_out};
use crate::rpc::Rpc;
use crate::status::{Code, Status};
use crate::stream::{Requests, Responses};
use crate::{Service, migration};
use bytes::Bytes;
use netsy_api::etcdserverpb::{SnapshotRequest, SnapshotResponse};
use netsy_etcd_files::{EtcdSnapshot, KeyHistory, Outline};
use netsy_localdb::KeyChange;
use netsy_node::Unavailable;
use netsy_node::export::StateExport;
use ring::digest;
use std::io::{self, Write};
use std::time::Duration;
use tokio::sync::mpsc;

/// etcd 3.6 refuses a file that claims a later version, and 3.7 has the same schema.
const STORAGE_VERSION: &str = "3.6.0";
/// Each one takes a thread, and keeps compacted history from being deleted.
pub(crate) const CONCURRENT_MAX: usize = 4;
/// Well below the 4 MiB that gRPC clients accept by default.
const BLOB_BYTES: usize = 256 << 10;
/// Field number of `SnapshotResponse.blob`.
const BLOB_FIELD: u8 = 3;
const BLOBS_AHEAD: usize = 4;
/// A client that takes longer for one blob loses the call.
const BLOB_TIMEOUT: Duration = Duration::from_secs(60);

/// Snapshot. It needs the root role, because the file holds every key and the password hashes.
pub(crate) async fn snapshot(
    service: &Service,
    cx: &RequestContext,
    requests: &mut dyn Requests,
    responses: &mut dyn Responses,
) -> Result<(), Status> {
    let SnapshotRequest {} = requests.single().await?;
    service.metrics.received(Rpc::Snapshot);

    // As in etcd, a member without a leader can still be backed up. With one, the file has every acknowledged write.
    if service.has_leader() {
        until(cx.deadline, timed_out, service.node.read_index()).await?.map_err(status)?;
    } else if !service.has_caught_up() {
        return Err(Status::new(
            Code::Unavailable,
            "netsy: this node has not caught up since it started: use another one",
        ));
    }
    Access::Root.check(&service.node, &service.node.auth(), &cx.caller)?;

    let permit =
        service.snapshots.clone().try_acquire_owned().map_err(|_| status(Unavailable::TooManyRequests.into()))?;
    let state = until(cx.deadline, timed_out, service.node.export_state()).await?.map_err(status)?;
    // Permissions may have changed while the export waited.
    Access::Root.check(&service.node, &state.auth, &cx.caller)?;
    // Fails while a migration from etcd is copying or is aborted.
    migration::check_serves(state.migration(), migration::copy_count(state.migration()))?;

    let (blobs, mut ready) = mpsc::channel(BLOBS_AHEAD);
    let writing = tokio::task::spawn_blocking(move || {
        let _permit = permit;
        write(state, STORAGE_VERSION, blobs)
    });

    let send = async {
        while let Some(body) = ready.recv().await {
            tokio::time::timeout(BLOB_TIMEOUT, responses.send_body(body)).await.map_err(|_| not_read())??;
            service.metrics.sent(Rpc::Snapshot);
        }
        Ok::<(), Status>(())
    };
    tokio::select! {
        biased;
        sent = send => sent?,
        () = service.draining() => return Err(server_stopped()),
    }

    service.node.metrics().etcd.snapshot_transfers.observe_duration(cx.started.elapsed());
    let written = writing.await.map_err(io::Error::other).flatten();
    written.map_err(|error| Status::new(Code::Unavailable, format!("netsy: the snapshot is incomplete: {error}")))
}

fn not_read() -> Status {
    let message = format!("netsy: the client stopped reading the snapshot for {BLOB_TIMEOUT:?}: request it again");
    Status::new(Code::DeadlineExceeded, message)
}

fn write(state: StateExport, version: &'static str, blobs: mpsc::Sender<Body>) -> io::Result<()> {
    let outline = Outline {
        index: state.index,
        term: state.term,
        compact_revision: state.compact_revision,
        leases: state.leases.iter().map(|(id, lease)| (*id, lease.granted_seconds)).collect(),
        auth: &state.auth,
        storage_version: version,
        provenance: &state.provenance,
    };
    let snapshot = EtcdSnapshot::plan(&outline, Exported(&state))?;

    let hash = digest::Context::new(&digest::SHA256);
    let mut out = Blobs { blobs, version, buffer: vec![], remaining_bytes: snapshot.bytes(), hash };
    snapshot.write(&mut out)?;
    out.flush()?;
    out.buffer = out.hash.clone().finish().as_ref().to_vec();
    out.flush()
}

struct Exported<'a>(&'a StateExport);

impl KeyHistory for Exported<'_> {
    fn for_each_key(&self, visit: impl FnMut(KeyChange<'_>) -> io::Result<()>) -> io::Result<()> {
        self.0.for_each_key(visit)
    }

    fn for_each_value(&self, visit: impl FnMut(KeyChange<'_>) -> io::Result<()>) -> io::Result<()> {
        self.0.for_each_value(visit)
    }
}

/// Cuts the file into responses.
struct Blobs {
    blobs: mpsc::Sender<Body>,
    version: &'static str,
    buffer: Vec<u8>,
    remaining_bytes: u64,
    hash: digest::Context,
}

impl Write for Blobs {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.buffer.len() == BLOB_BYTES {
            self.flush()?;
        }
        let taken = bytes.len().min(BLOB_BYTES - self.buffer.len());
        self.buffer.extend_from_slice(&bytes[..taken]);
        Ok(taken)
    }

    fn flush(&mut self) -> io::Result<()> {
        let blob = std::mem::replace(&mut self.buffer, Vec::with_capacity(BLOB_BYTES));
        self.hash.update(&blob);
        self.remaining_bytes = self.remaining_bytes.saturating_sub(blob.len() as u64);
        let response = response(self.remaining_bytes, blob.into(), self.version);
        self.blobs.blocking_send(response).map_err(|_| io::ErrorKind::BrokenPipe.into())
    }
}

fn response(remaining_bytes: u64, blob: Bytes, version: &str) -> Body {
    let head = SnapshotResponse { remaining_bytes, ..SnapshotResponse::default() };
    let tail = SnapshotResponse { version: version.to_owned(), ..SnapshotResponse::default() };
    Body::around(&head, BLOB_FIELD, blob, &tail)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::body::framed;

    #[test]
    fn a_response_has_the_bytes_that_prost_writes() {
        for (remaining_bytes, blob_bytes) in [(0, 32), (1 << 40, BLOB_BYTES)] {
            let blob = Bytes::from(vec![7; blob_bytes]);
            let Body::Pieces(long) = response(remaining_bytes, blob.clone(), "3.6.0") else { panic!("it was copied") };
            let expected = framed(&SnapshotResponse { header: None, remaining_bytes, blob, version: "3.6.0".into() });
            assert_eq!(long.length, expected.len());
            assert!(long.ready_pieces().concat() == expected);
        }
    }
}
