use super::*;
use crate::types::NoValues;
use crate::{Evaluated, LoadEnd, Outcome, RowMeta, RowMutation, StoreConfig, WriteRequest};
use netsy_api::etcdserverpb::request_op::Request;
use netsy_api::etcdserverpb::{DeleteRangeRequest, PutRequest, RequestOp, TxnRequest};
use netsy_api::ids::{Term, UnixMillis};
use netsy_api::log::Entry;

fn empty(quotas: &[(&str, u64)]) -> Store {
    let quota = |&(pattern, bytes_max): &(&str, u64)| PrefixQuota { pattern: pattern.to_owned(), bytes_max };
    Store::new(StoreConfig::default()).with_prefix_quotas(&quotas.iter().map(quota).collect::<Vec<_>>())
}

/// A put that costs `bytes`.
fn sized(key: &str, bytes: usize) -> PutRequest {
    let value = vec![0_u8; bytes - PrefixQuota::ROW_BYTES - key.len()].into();
    PutRequest { key: key.to_owned().into(), value, ..PutRequest::default() }
}

fn delete(key: &str) -> WriteRequest {
    WriteRequest::DeleteRange(DeleteRangeRequest { key: key.to_owned().into(), ..DeleteRangeRequest::default() })
}

fn write(store: &mut Store, request: WriteRequest) -> Result<Evaluated, Error> {
    store.evaluate(Term(1), UnixMillis(0), &request, &NoValues)
}

fn put(store: &mut Store, key: &str, bytes: usize) -> Result<(), Error> {
    write(store, WriteRequest::Put(sized(key, bytes))).map(drop)
}

/// Removes what is compacted from the index, and returns its rows.
fn release(store: &mut Store) -> Vec<Position> {
    let mut removed = Vec::new();
    loop {
        let step = store.compact_index(2, store.head_revision(), store.last_index());
        removed.extend(step.removed);
        if step.done {
            return removed;
        }
    }
}

fn compact(store: &mut Store) {
    let revision = store.head_revision();
    write(store, WriteRequest::Compact { revision }).unwrap();
    store.set_visible(store.last_index());
    release(store);
}

#[test]
fn new_keys_stop_at_the_limit_updates_at_the_margin_and_deletes_never() {
    let mut store = empty(&[("/r/*/", 1000), ("/r/leases/", 0)]);
    assert_eq!(put(&mut store, "/r/a/1", 1000), Ok(()));
    assert_eq!(put(&mut store, "/r/a/2", 100), Err(Error::NoSpace));
    assert_eq!(put(&mut store, "/r/a/1", 250), Ok(()));
    assert_eq!(put(&mut store, "/r/a/1", 100), Err(Error::NoSpace));
    for (key, bytes) in [("/r/b/1", 1000), ("/r/leases/1", 5000), ("/r/c", 5000), ("other", 5000)] {
        assert_eq!(put(&mut store, key, bytes), Ok(()), "{key}");
    }
    let usage = store.quota_usage();
    assert_eq!((usage.len(), usage[0].bytes, usage[0].refusals), (1, 1250, 2));
    assert!(store.head_alarms().is_empty());
    write(&mut store, delete("/r/a/1")).unwrap();
    assert_eq!(put(&mut store, "/r/a/2", 100), Err(Error::NoSpace), "history counts");
    compact(&mut store);
    assert_eq!(put(&mut store, "/r/a/2", 100), Ok(()));
}

#[test]
fn only_the_branch_that_runs_is_checked_and_a_refusal_undoes_all_of_it() {
    let mut store = empty(&[("/a/", 1000)]);
    let ops = || -> Vec<RequestOp> {
        let op = |request| RequestOp { request: Some(Request::RequestPut(request)) };
        vec![op(sized("/b/1", 100)), op(sized("/a/1", 600)), op(sized("/a/2", 600))]
    };
    let skipped = write(&mut store, WriteRequest::Txn(TxnRequest { failure: ops(), ..TxnRequest::default() }));
    assert!(matches!(skipped.unwrap().outcome, Outcome::Txn(result) if result.succeeded));
    let taken = write(&mut store, WriteRequest::Txn(TxnRequest { success: ops(), ..TxnRequest::default() }));
    assert_eq!(taken.err(), Some(Error::NoSpace));
    assert_eq!((store.key_count(), store.quota_usage()[0].bytes), (0, 0));
}

#[test]
fn a_prefix_stays_in_the_overflow_counter_while_that_has_rows() {
    let mut store = empty(&[("*/", 1000)]);
    for name in 0..COUNTERS_MAX {
        put(&mut store, &format!("{name}/k"), 100).unwrap();
    }
    assert_eq!(put(&mut store, "x/1", 900), Ok(()));
    assert_eq!(put(&mut store, "y/1", 200), Err(Error::NoSpace));
    write(&mut store, delete("0/k")).unwrap();
    write(&mut store, delete("1/k")).unwrap();
    put(&mut store, "2/k", 100).unwrap();
    compact(&mut store);
    assert!(store.ledger.accounts[0].counters.len() < COUNTERS_MAX);
    assert_eq!(put(&mut store, "x/2", 200), Err(Error::NoSpace));
}

const QUOTAS: &[(&str, u64)] = &[("/r/*/", 2000)];

/// The stored entries, each of one mutation.
type Log = BTreeMap<Position, Arc<Entry>>;

fn key_and_size(mutation: &Mutation) -> Option<(&[u8], usize)> {
    match mutation {
        Mutation::Put { key, value, .. } => Some((&key[..], value.len())),
        Mutation::Delete { key } => Some((&key[..], 0)),
        _ => None,
    }
}

fn assert_equals_recount(store: &Store, log: &Log) {
    let mut recount = BTreeMap::<Arc<[u8]>, u64>::new();
    for (key, bytes) in log.values().filter_map(|entry| key_and_size(&entry.mutations[0])) {
        *recount.entry(Arc::from(&key[.."/r/0/".len()])).or_default() +=
            (PrefixQuota::ROW_BYTES + key.len() + bytes) as u64;
    }
    assert_eq!(store.ledger.accounts[0].counters, recount);
}

fn restart(store: &Store, log: &Log) -> Store {
    let mut loaded = empty(QUOTAS);
    for (&position, entry) in log {
        let mutation = &entry.mutations[0];
        if let Some((key, bytes)) = key_and_size(mutation) {
            loaded.charge_loaded_row(position, key, bytes);
        }
        let index = entry.index;
        let term = entry.term;
        let revision = entry.revision;
        let what = RowMutation::Other(mutation);
        loaded.load_row(RowMeta { position, index, term, time: entry.time, revision, sub: 0, what }, None).unwrap();
    }
    let end = LoadEnd {
        last_index: store.last_index(),
        last_term: store.last_term(),
        next_position: store.next_position(),
        revision: store.head_revision(),
        compact_revision: loaded.compact_revision(),
    };
    loaded.finish_load(end).unwrap();
    loaded
}

#[test]
fn usage_equals_a_recount_after_writes_compactions_rollbacks_and_restarts() {
    let mut seed = 1_u64;
    let mut below = |n: u64| {
        seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (seed >> 33) % n
    };
    let mut store = empty(QUOTAS);
    let mut log = Log::new();
    let mut refused = 0;
    for _ in 0..3000 {
        let key = format!("/r/{}/{}", below(3), below(6));
        let mut request = None;
        match below(20) {
            0 => {
                let last = store.visible_index();
                store.rollback(last).unwrap();
                log.retain(|_, entry| entry.index <= last);
            }
            1 => store = restart(&store, &log),
            2 | 3 => {
                for position in release(&mut store) {
                    log.remove(&position);
                }
            }
            4..=6 => store.set_visible(store.last_index()),
            7 | 8 => request = Some(WriteRequest::Compact { revision: store.visible_revision() }),
            9..=11 => request = Some(delete(&key)),
            _ => request = Some(WriteRequest::Put(sized(&key, 100 + below(400) as usize))),
        }
        match request.map(|request| write(&mut store, request)) {
            Some(Ok(Evaluated { entry: Some(entry), first_position, .. })) => {
                log.insert(first_position, entry);
            }
            Some(Err(Error::NoSpace)) => refused += 1,
            _ => {}
        }
        assert_equals_recount(&store, &log);
    }
    assert!(refused > 0);
}
