//! Lets a serializable read wait for a revision that its client has seen on another node.

use crate::apply::AppliedState;
use crate::driver::Driver;
use netsy_api::etcdserverpb::request_op::Request;
use netsy_api::etcdserverpb::{RangeRequest, TxnRequest};
use netsy_api::ids::Revision;
use netsy_runtime::hold;
use std::time::Duration;

/// Well below the 5 s that clients commonly allow, so that they get etcd's error instead of a timeout.
const WAIT_MAX: Duration = Duration::from_secs(2);

/// The revision that a serializable range names. A linearizable one already waits for everything that is committed.
pub(crate) fn requested_revision(range: &RangeRequest) -> Option<Revision> {
    (range.serializable && range.revision > 0).then_some(Revision(range.revision))
}

/// The highest [`requested_revision`] in either branch of a read-only transaction.
pub(crate) fn requested_by_txn(txn: &TxnRequest) -> Option<Revision> {
    let operations = txn.success.iter().chain(&txn.failure);
    let revisions = operations.filter_map(|op| match &op.request {
        Some(Request::RequestRange(range)) => requested_revision(range),
        _ => None,
    });
    revisions.max()
}

/// Returns once `revision` is applied, is known to be in the future, or has taken too long. The read then reports what
/// it finds.
pub(crate) async fn wait(driver: &Driver, state: &AppliedState, revision: Revision, follows_etcd: bool) {
    tokio::select! {
        biased;
        _ = state.wait_revision(revision) => {}
        // Everything that a client can have seen is applied, unless the client has seen it in etcd.
        _ = driver.read_index(), if !follows_etcd => {}
        () = tokio::time::sleep(hold::time_limit("revision-wait", WAIT_MAX)) => {}
    }
}
