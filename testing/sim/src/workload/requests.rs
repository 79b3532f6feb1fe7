//! Random requests on a few contended keys.

use crate::world::World;
use bytes::Bytes;
use netsy_api::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use netsy_api::etcdserverpb::request_op::Request as OpRequest;
use netsy_api::etcdserverpb::{Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest};
use netsy_history::Request;

pub(super) fn random(world: &World) -> Request {
    match world.between((0, 99)) {
        0..=31 => Request::Put(put(world)),
        32..=35 => Request::DeleteRange(DeleteRangeRequest { key: key(world), prev_kv: true, ..Default::default() }),
        36 => Request::DeleteRange(DeleteRangeRequest { key: "k1".into(), range_end: "k3".into(), prev_kv: true }),
        37..=50 => Request::Txn(compare_and_put(world)),
        51..=54 => {
            let serializable = world.chance(250);
            let reads =
                [get(key(world)), all(), get(key(world))].map(|range| read(RangeRequest { serializable, ..range }));
            Request::Txn(TxnRequest { success: reads.into(), ..Default::default() })
        }
        73..=76 => Request::Range(all()),
        77..=79 => {
            let limit = world.between((1, 5)) as i64;
            Request::Range(RangeRequest { key: "k1".into(), range_end: "k7".into(), limit, ..Default::default() })
        }
        80..=82 => {
            Request::Range(RangeRequest { revision: recent_revision(world), serializable: world.chance(300), ..all() })
        }
        83..=85 => local_list(world),
        86..=90 => Request::Range(RangeRequest { serializable: true, ..get(key(world)) }),
        91 | 92 => {
            let mut clients = world.clients.lock();
            clients.leases += 1;
            Request::LeaseGrant { id: clients.leases as i64, ttl: world.between((2, 8)) as i64 }
        }
        93 | 94 => Request::LeaseKeepAlive { id: recent_lease(world) },
        95 => Request::LeaseRevoke { id: recent_lease(world) },
        96 | 97 => Request::LeaseTimeToLive { id: recent_lease(world), keys: world.chance(500) },
        98 | 99 if world.scenario.client_compactions => Request::Compact { revision: recent_revision(world) },
        _ => Request::Range(get(key(world))),
    }
}

/// A serializable read of all keys, which takes several steps.
pub(super) fn local_list(world: &World) -> Request {
    Request::Range(RangeRequest { serializable: true, keys_only: world.chance(700), ..all() })
}

fn all() -> RangeRequest {
    RangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() }
}

fn key(world: &World) -> Bytes {
    format!("k{}", world.between((0, world.scenario.keys - 1))).into()
}

/// Never the same twice, so that a put with an unknown outcome can be recognized.
fn value(world: &World) -> Bytes {
    let mut clients = world.clients.lock();
    clients.values += 1;
    format!("v{}", clients.values).into()
}

fn recent_revision(world: &World) -> i64 {
    let newest = world.log.lock().revision();
    (newest - world.between((0, 39)) as i64).max(1)
}

fn recent_lease(world: &World) -> i64 {
    let newest = world.clients.lock().leases;
    newest.saturating_sub(world.between((0, 4))).max(1) as i64
}

fn get(key: Bytes) -> RangeRequest {
    RangeRequest { key, ..Default::default() }
}

fn read(range: RangeRequest) -> RequestOp {
    RequestOp { request: Some(OpRequest::RequestRange(range)) }
}

fn put(world: &World) -> PutRequest {
    // Leases get keys that no request deletes, so that an expiry can be distinguished from a delete.
    let (key, lease) = if world.chance(100) {
        (format!("kz{}", world.between((0, 3))).into(), recent_lease(world))
    } else {
        (key(world), 0)
    };
    PutRequest { key, value: value(world), lease, prev_kv: world.chance(300), ..Default::default() }
}

/// Writes one value to two keys if the first has a high enough version, and otherwise reads both.
fn compare_and_put(world: &World) -> TxnRequest {
    let (a, b, value) = (key(world), key(world), value(world));
    let put = |key: &Bytes| {
        let put = PutRequest { key: key.clone(), value: value.clone(), ..Default::default() };
        RequestOp { request: Some(OpRequest::RequestPut(put)) }
    };
    let compare = Compare {
        result: CompareResult::Greater as i32,
        target: CompareTarget::Version as i32,
        key: a.clone(),
        range_end: Bytes::new(),
        target_union: Some(TargetUnion::Version(world.between((0, 3)) as i64)),
    };
    let mut success = vec![read(get(a.clone())), put(&a)];
    success.extend((a != b).then(|| put(&b)));
    TxnRequest { compare: vec![compare], success, failure: vec![read(get(a)), read(get(b))] }
}
