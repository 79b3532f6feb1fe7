//! The calls that writing and checking a plan need.

use netsy_api::etcdserverpb::{
    DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest, RangeResponse, StatusResponse,
    TxnRequest, TxnResponse,
};
use netsy_api::mvccpb::KeyValue;
use netsy_api::operator::{UsageRequest, UsageResponse};
use netsy_api::plan::{WritePlanRequest, WritePlanResponse};
use netsy_mvcc::PrefixQuota;
use std::error::Error;

/// One connection to a running cluster.
#[expect(async_fn_in_trait, reason = "no caller moves the future to another thread")]
pub trait Cluster {
    async fn range(&self, request: &RangeRequest) -> Result<RangeResponse, ClusterError>;
    async fn put(&self, request: &PutRequest) -> Result<PutResponse, ClusterError>;
    async fn delete_range(&self, request: &DeleteRangeRequest) -> Result<DeleteRangeResponse, ClusterError>;
    async fn txn(&self, request: &TxnRequest) -> Result<TxnResponse, ClusterError>;
    async fn write_plan(&self, request: &WritePlanRequest) -> Result<WritePlanResponse, ClusterError>;
    async fn status(&self) -> Result<StatusResponse, ClusterError>;
    async fn usage(&self, request: &UsageRequest) -> Result<UsageResponse, ClusterError>;

    /// Each quota with the bytes of its fullest prefix. `None` if the cluster does not report them.
    async fn prefix_quotas(&self) -> Option<Vec<(PrefixQuota, u64)>>;

    /// The latest version of a key.
    async fn current(&self, key: &[u8]) -> Result<Option<KeyValue>, ClusterError> {
        let request = RangeRequest { key: key.to_vec().into(), ..Default::default() };
        Ok(self.range(&request).await?.kvs.pop())
    }
}

/// A failed call, with the connection's own error.
#[derive(Debug, thiserror::Error)]
pub enum ClusterError {
    /// The request exceeded the node's size limit.
    #[error(transparent)]
    TooLarge(Box<dyn Error + Send + Sync>),
    /// The node rejected the request for other content, so that other requests may succeed.
    #[error(transparent)]
    Refused(Box<dyn Error + Send + Sync>),
    /// The write would exceed a quota.
    #[error(transparent)]
    NoSpace(Box<dyn Error + Send + Sync>),
    /// A write may or may not have been committed.
    #[error(transparent)]
    Other(Box<dyn Error + Send + Sync>),
}

impl ClusterError {
    /// The node's message, without the context that the connection has added.
    pub(super) fn root_cause(&self) -> String {
        let mut cause: &dyn Error = self;
        while let Some(source) = cause.source() {
            cause = source;
        }
        cause.to_string()
    }
}
