//! The calls of `netsy_undo`, over a connection to a node.

use crate::command::node_client::NodeArgs;
use crate::command::node_connection::{CallCause, CallError, Connected};
use crate::command::status::fetch_json;
use crate::command::usage;
use netsy_api::etcdserverpb::{
    DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest, RangeResponse, StatusRequest,
    StatusResponse, TxnRequest, TxnResponse,
};
use netsy_api::ids::Revision;
use netsy_api::operator::{UsageRequest, UsageResponse};
use netsy_api::plan::{WritePlanRequest, WritePlanResponse};
use netsy_node::PrefixQuota;
use netsy_node::report::ClusterStatus;
use netsy_undo::{Cluster, ClusterError, Revisions};
use std::cell::RefCell;

const WRITE_PLAN: &str = "/netsy.plan.Plans/WritePlan";

pub struct Connection<'a> {
    pub node: Connected,
    args: &'a NodeArgs,
    /// The revisions of the writes that were made over this connection.
    writes: RefCell<Vec<Revisions>>,
}

impl<'a> Connection<'a> {
    pub async fn open(args: &'a NodeArgs) -> anyhow::Result<Self> {
        Ok(Self { node: args.connect().await?.accepting_largest_values(), args, writes: RefCell::default() })
    }

    pub fn into_writes(self) -> Vec<Revisions> {
        self.writes.into_inner()
    }

    /// Notes a write that took `count` revisions, up to `last`.
    fn note_write(&self, last: i64, count: usize) {
        if count > 0 {
            let first = Revision(last + 1 - count as i64);
            self.writes.borrow_mut().push(Revisions { first, last: Revision(last) });
        }
    }

    /// Whether the cluster can commit many keys at once. An empty plan writes nothing.
    pub async fn accepts_plans(&self) -> anyhow::Result<bool> {
        match self.node.call::<WritePlanResponse>(WRITE_PLAN, &WritePlanRequest::default()).await {
            Err(error) if CallError::is_unimplemented(&error) => Ok(false),
            response => response.map(|_| true),
        }
    }
}

impl Cluster for Connection<'_> {
    async fn range(&self, request: &RangeRequest) -> Result<RangeResponse, ClusterError> {
        self.node.call("/etcdserverpb.KV/Range", request).await.map_err(classify)
    }

    async fn put(&self, request: &PutRequest) -> Result<PutResponse, ClusterError> {
        let response: PutResponse = self.node.call("/etcdserverpb.KV/Put", request).await.map_err(classify)?;
        self.note_write(response.header.unwrap_or_default().revision, 1);
        Ok(response)
    }

    async fn delete_range(&self, request: &DeleteRangeRequest) -> Result<DeleteRangeResponse, ClusterError> {
        let response: DeleteRangeResponse =
            self.node.call("/etcdserverpb.KV/DeleteRange", request).await.map_err(classify)?;
        self.note_write(response.header.unwrap_or_default().revision, usize::from(response.deleted > 0));
        Ok(response)
    }

    async fn txn(&self, request: &TxnRequest) -> Result<TxnResponse, ClusterError> {
        let response: TxnResponse = self.node.call("/etcdserverpb.KV/Txn", request).await.map_err(classify)?;
        self.note_write(response.header.unwrap_or_default().revision, usize::from(response.succeeded));
        Ok(response)
    }

    async fn write_plan(&self, request: &WritePlanRequest) -> Result<WritePlanResponse, ClusterError> {
        let response: WritePlanResponse = self.node.upload(WRITE_PLAN, request).await.map_err(classify)?;
        if request.skip_conflicts || response.conflicts.is_empty() {
            self.note_write(response.revision, request.writes.len().saturating_sub(response.conflicts.len()));
        }
        Ok(response)
    }

    async fn status(&self) -> Result<StatusResponse, ClusterError> {
        self.node.call("/etcdserverpb.Maintenance/Status", &StatusRequest::default()).await.map_err(classify)
    }

    async fn usage(&self, request: &UsageRequest) -> Result<UsageResponse, ClusterError> {
        self.node.call(usage::PATH, request).await.map_err(classify)
    }

    async fn prefix_quotas(&self) -> Option<Vec<(PrefixQuota, u64)>> {
        let status = fetch_json(self.args).await.ok()?;
        let database = ClusterStatus::from_json(&status).ok()?.database;

        let quota = |pattern, bytes_max| PrefixQuota { pattern, bytes_max };
        let limited =
            database.prefix_quotas?.into_iter().map(|own| (quota(own.pattern, own.limit_bytes), own.used_bytes));
        let exempt = database.exempt_prefixes.into_iter().map(|pattern| (quota(pattern, 0), 0));
        Some(limited.chain(exempt).collect())
    }
}

fn classify(error: anyhow::Error) -> ClusterError {
    match CallCause::of(&error) {
        CallCause::RequestTooLarge => ClusterError::TooLarge(error.into()),
        CallCause::NoSpace => ClusterError::NoSpace(error.into()),
        _ if error.downcast_ref().is_some_and(CallError::is_about_request) => ClusterError::Refused(error.into()),
        _ => ClusterError::Other(error.into()),
    }
}
