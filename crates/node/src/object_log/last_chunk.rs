//! The peer request by which a successor learns where the outgoing Primary's object log ends (decision 0012).
//!
//! That Primary uploads its last chunk during the election. The response saves the successor a LIST and a GET after it.

use crate::cluster::peers::PeerLinks;
use crate::cluster::peers::call::PeerCall;
use crate::object_log::uploader::{UploadEvents, Uploader};
use crate::replication::wire;
use bytes::Bytes;
use netsy_api::ids::NodeId;
use netsy_api::peer;
use netsy_bucket::format::LogPoint;
use netsy_peer::ForwardReply;
use netsy_peer::engine_wire::{run_from_wire, run_to_wire};
use netsy_protocol::reconcile::Run;
use prost::Message;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Requests the object log's end from `primary`, which responds once it has uploaded `end`, or can upload no more in
/// that term.
pub(super) async fn request(peers: &PeerLinks, primary: &NodeId, end: Run) -> Option<LogPoint> {
    let response = peers.call(primary, PeerCall::LastChunk, run_to_wire(end).encode_to_vec().into(), TIMEOUT).await?;
    wire::from_point(peer::LogPoint::decode(response).ok()).ok()?
}

impl Uploader {
    pub(crate) async fn serve_last_chunk(&self, driver: &dyn UploadEvents, request: Bytes) -> ForwardReply {
        let Some(end) = peer::Run::decode(request).ok().and_then(|end| run_from_wire(Some(end)).ok()) else {
            return ForwardReply::NotRun(peer::NotRun::default());
        };
        let uploaded = async {
            loop {
                let may_start = driver.may_start_chunk(end.term);
                drop(self.uploading.lock().await);
                if !may_start || self.local.uploaded().last_index >= end.last_index {
                    return;
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        // Any earlier end is a valid response too.
        let _ = tokio::time::timeout(TIMEOUT, uploaded).await;
        ForwardReply::Answer(wire::point(&self.local.uploaded()).encode_to_vec().into())
    }
}
