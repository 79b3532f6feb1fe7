//! Writes plans to a store in memory.

use super::*;
use crate::{
    ApplyError, Cluster, ClusterError, CurrentState, IfOutdated, Prepared, Revert, Written, commits, plan_revert,
};
use bytes::Bytes;
use netsy_api::etcdserverpb::{
    DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest, RangeResponse, ResponseHeader,
    StatusResponse, TxnRequest, TxnResponse,
};
use netsy_api::mvccpb::KeyValue;
use netsy_api::operator::{UsageRequest, UsageResponse};
use netsy_api::plan::{WritePlanRequest, WritePlanResponse};
use netsy_api::writer::Writer;
use netsy_backup::State;
use netsy_mvcc::{Outcome, PrefixQuota, Store, StoreConfig, ValueRef, ValueSource, WriteRequest};
use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::ops::ControlFlow;

/// The definition is one commit, and the two ConfigMaps are the next.
const KEYS: [&str; 3] = ["apiextensions.k8s.io/customresourcedefinitions/c", "configmaps/n/a", "configmaps/n/b"];

/// A cluster that has lost all of `KEYS`.
struct Memory {
    store: RefCell<Store>,
    quotas: Vec<PrefixQuota>,
    /// The connection breaks after this many write requests.
    writes_left: Cell<usize>,
}

impl Memory {
    fn new(quotas: Vec<PrefixQuota>) -> Self {
        let store = Store::new(StoreConfig::default()).with_prefix_quotas(&quotas);
        Self { store: store.into(), quotas, writes_left: usize::MAX.into() }
    }

    fn change<T>(&self, evaluate: impl FnOnce(&mut Store) -> Result<T, netsy_mvcc::Error>) -> Result<T, ClusterError> {
        let writes_left = self.writes_left.get().checked_sub(1);
        self.writes_left.set(writes_left.ok_or_else(|| ClusterError::Other("connection reset".into()))?);

        let store = &mut *self.store.borrow_mut();
        let result = evaluate(store);
        store.set_visible(store.last_index());
        result.map_err(|error| match error {
            netsy_mvcc::Error::NoSpace => ClusterError::NoSpace(error.into()),
            _ => ClusterError::Refused(error.into()),
        })
    }

    fn evaluate(&self, request: WriteRequest) -> Result<Outcome, ClusterError> {
        Ok(self.change(|store| store.evaluate(Term(1), UnixMillis(0), &request, self))?.outcome)
    }

    fn header(&self) -> ResponseHeader {
        ResponseHeader { revision: self.store.borrow().visible_revision().0, ..Default::default() }
    }

    fn get(&self, key: &[u8]) -> Option<KeyValue> {
        let store = self.store.borrow();
        let found = store.get(key, store.visible_revision()).unwrap()?;
        let ValueRef::Here(value) = found.value else { unreachable!("no value is evicted") };
        Some(KeyValue { key: found.key, value, mod_revision: found.mod_revision.0, ..Default::default() })
    }

    /// A letter for each of `KEYS`: it is `r`estored, `t`aken by another writer, or absent.
    fn contents(&self) -> String {
        let letter = |key| match self.get(format!("{ROOT}{key}").as_bytes()) {
            Some(found) if found.value == "taken" => 't',
            Some(_) => 'r',
            None => '-',
        };
        KEYS.into_iter().map(letter).collect()
    }

    /// Plans a revert to a state that has all of `KEYS`.
    async fn prepare(&self, is_atomic: bool) -> Prepared {
        let mut history = History::default();
        history.create_all(&KEYS);
        let at = Moment { revision: history.revision(), time: UnixMillis(0) };
        let mut earlier = State { at, ..State::default() };
        for row in &history.rows {
            earlier.apply(row, b"");
        }

        let request = Revert { subject: &everything(), only: None };
        let Planned { plan, values, .. } = plan_revert(request, earlier, &history.index(), self).await.unwrap();
        let commits = commits(&plan.steps, &values, &Layout::new(ROOT)).unwrap();
        Prepared { plan, values, commits, is_atomic, stall_max: std::time::Duration::from_secs(120) }
    }

    async fn write(&self, prepared: &Prepared, if_outdated: IfOutdated) -> String {
        match prepared.write(self, if_outdated, &Progress::default()).await {
            Ok(steps) => format!("{} written", steps.iter().filter(|step| matches!(step, Written::At(_))).count()),
            Err(ApplyError::Outdated(step)) => format!("outdated by step {step}"),
            Err(ApplyError::Commit { index, source }) => match *source {
                ApplyError::Cluster(ClusterError::NoSpace(_)) => format!("no space for commit {index}"),
                _ => format!("commit {index} failed"),
            },
            Err(ApplyError::PartlyWritten(_)) => "partly written".to_owned(),
            Err(error) => panic!("{error}"),
        }
    }
}

impl ValueSource for Memory {
    fn value(&self, _: Position) -> Result<Bytes, netsy_mvcc::ValueError> {
        unreachable!("no value is evicted")
    }
}

impl CurrentState for Memory {
    type Error = ApplyError;

    async fn each_key(
        &self,
        scopes: &Selection,
        mut visit: impl FnMut(&KeyValue) -> ControlFlow<()>,
    ) -> Result<ResponseHeader, ApplyError> {
        for scope in scopes.disjoint_scopes() {
            let live = KEYS.iter().filter_map(|key| self.get(format!("{ROOT}{key}").as_bytes()));
            let _ = live.filter(|found| scope.contains(&found.key)).try_for_each(|found| visit(&found));
        }
        Ok(self.header())
    }

    async fn ended_leases(&self, leases: BTreeSet<LeaseId>) -> Result<BTreeSet<LeaseId>, ApplyError> {
        Ok(leases)
    }
}

impl Cluster for Memory {
    async fn range(&self, request: &RangeRequest) -> Result<RangeResponse, ClusterError> {
        Ok(RangeResponse { kvs: Vec::from_iter(self.get(&request.key)), ..Default::default() })
    }

    async fn put(&self, request: &PutRequest) -> Result<PutResponse, ClusterError> {
        self.evaluate(WriteRequest::Put(request.clone()))?;
        Ok(PutResponse { header: Some(self.header()), ..Default::default() })
    }

    async fn delete_range(&self, _: &DeleteRangeRequest) -> Result<DeleteRangeResponse, ClusterError> {
        unreachable!("no transaction is too large")
    }

    async fn txn(&self, request: &TxnRequest) -> Result<TxnResponse, ClusterError> {
        let outcome = self.evaluate(WriteRequest::Txn(request.clone()))?;
        let succeeded = matches!(outcome, Outcome::Txn(result) if result.succeeded);
        Ok(TxnResponse { header: Some(self.header()), succeeded, ..Default::default() })
    }

    async fn write_plan(&self, request: &WritePlanRequest) -> Result<WritePlanResponse, ClusterError> {
        let plan = netsy_mvcc::plan::Plan { request: request.clone(), put_bytes_max: usize::MAX };
        let (done, conflicts) =
            self.change(|store| store.evaluate_plan(&Writer::Embedded, Term(1), UnixMillis(0), &plan))?;
        Ok(WritePlanResponse { revision: done.revision.0, conflicts })
    }

    async fn status(&self) -> Result<StatusResponse, ClusterError> {
        Ok(StatusResponse::default())
    }

    async fn usage(&self, _: &UsageRequest) -> Result<UsageResponse, ClusterError> {
        Ok(UsageResponse::default())
    }

    /// The tests check the space only while the store is empty.
    async fn prefix_quotas(&self) -> Option<Vec<(PrefixQuota, u64)>> {
        Some(self.quotas.iter().map(|quota| (quota.clone(), 0)).collect())
    }
}

#[tokio::test(start_paused = true)]
async fn a_disturbed_plan_overwrites_nothing_and_a_new_plan_writes_the_rest() {
    use IfOutdated::{WriteNothing, WriteOthers};
    enum Fault {
        /// Another writer puts this one of `KEYS` after the plan is made.
        Taken(usize),
        BreaksAfter(usize),
    }

    for (is_atomic, if_outdated, fault, result, contents) in [
        (true, WriteNothing, Fault::Taken(0), "outdated by step 0", "t--"),
        (true, WriteOthers, Fault::Taken(0), "2 written", "trr"),
        // Once the first commit is written, the others go on.
        (true, WriteNothing, Fault::Taken(1), "2 written", "rtr"),
        (false, WriteNothing, Fault::Taken(0), "2 written", "trr"),
        (true, WriteOthers, Fault::BreaksAfter(0), "commit 0 failed", "---"),
        (true, WriteOthers, Fault::BreaksAfter(1), "commit 1 failed", "r--"),
        (false, WriteOthers, Fault::BreaksAfter(2), "partly written", "rr-"),
    ] {
        let cluster = Memory::new(vec![]);
        let prepared = cluster.prepare(is_atomic).await;
        match fault {
            Fault::Taken(index) => {
                let key = format!("{ROOT}{}", KEYS[index]).into();
                cluster.put(&PutRequest { key, value: "taken".into(), ..Default::default() }).await.unwrap();
            }
            Fault::BreaksAfter(writes) => cluster.writes_left.set(writes),
        }
        assert_eq!(cluster.write(&prepared, if_outdated).await, result, "{contents}");
        assert_eq!(cluster.contents(), contents, "{result}");

        cluster.writes_left.set(usize::MAX);
        let rest = KEYS.len() - contents.matches('r').count();
        assert_eq!(cluster.write(&cluster.prepare(is_atomic).await, if_outdated).await, format!("{rest} written"));
        assert_eq!(cluster.contents(), "rrr");
    }
}

#[tokio::test(start_paused = true)]
async fn a_shortage_is_found_before_the_store_refuses_a_commit() {
    // Each ConfigMap costs between 150 and 200 bytes.
    for (pattern, bytes_max, short_prefix, result, contents) in [
        ("/registry/configmaps/", 1000, None, "3 written", "rrr"),
        ("/registry/configmaps/", 0, None, "3 written", "rrr"),
        ("/registry/configmaps/", 250, Some("configmaps/"), "no space for commit 1", "r--"),
        ("/registry/configmaps/*/", 250, Some("configmaps/n/"), "no space for commit 1", "r--"),
    ] {
        let cluster = Memory::new(vec![PrefixQuota { pattern: pattern.to_owned(), bytes_max }]);
        let prepared = cluster.prepare(true).await;
        let prefix = prepared.shortage(&cluster).await.unwrap().and_then(|shortage| shortage.prefix);
        assert_eq!(prefix.as_deref().map(short), short_prefix, "{pattern} {bytes_max}");

        assert_eq!(cluster.write(&prepared, IfOutdated::WriteNothing).await, result, "{pattern} {bytes_max}");
        assert_eq!(cluster.contents(), contents);
    }
}
