//! A long lease and its key, which must both survive every fault of a run.

use crate::record::Recorder;
use anyhow::{Result, bail};
use netsy_api::etcdserverpb as pb;
use netsy_harness::ops;
use netsy_history::{Outcome, Request, Response};

/// The lease ID.
pub const LEASE: i64 = 77;
/// Longer than any run.
const TTL: i64 = 3_600;
/// The key attached to the lease.
const KEY: &str = "kept";

/// Grants the lease and attaches the key.
pub async fn grant(client: &mut Recorder, node: usize) -> Result<()> {
    let put = pb::PutRequest { lease: LEASE, ..ops::put(KEY, "kept") };
    for request in [Request::LeaseGrant { id: LEASE, ttl: TTL }, Request::Put(put)] {
        match client.request(node, request).await {
            Some(Outcome::Done(_)) => {}
            other => bail!("a lease that is to last: {other:?}"),
        }
    }
    Ok(())
}

/// Checks on `node` that the lease and its key still exist.
pub async fn check(client: &mut Recorder, node: usize) -> Result<()> {
    match client.request(node, Request::LeaseTimeToLive { id: LEASE, keys: true }).await {
        Some(Outcome::Done(done)) => match done.response {
            Response::LeaseTimeToLive { ttl, granted: TTL, keys } if ttl > 0 && keys == [KEY] => Ok(()),
            other => bail!("the lease of {TTL} s of the run's beginning is not there: {other:?}"),
        },
        other => bail!("asking for the lease of the run's beginning: {other:?}"),
    }
}
