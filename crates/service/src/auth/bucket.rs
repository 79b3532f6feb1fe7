//! The auth state in the bucket, for a node that has none of its own yet.

use crate::status::{Code, Status};
use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use netsy_mvcc::auth::AuthState;
use netsy_node::Node;
use parking_lot::Mutex;
use std::sync::Arc;

type Reading = Shared<BoxFuture<'static, Result<Arc<AuthState>, Status>>>;

/// Reads it once. A request that gives up leaves the reading for the next one to continue.
#[derive(Default)]
pub(super) struct BucketAuth(Mutex<Option<Reading>>);

impl BucketAuth {
    pub(super) async fn get(&self, node: &Node) -> Result<Arc<AuthState>, Status> {
        let node = node.clone();
        let read = async move {
            node.auth_in_bucket().await.map_err(|error| {
                let message = format!(
                    "netsy: cannot read users and roles from the bucket ({error}): use a node that has its database"
                );
                Status::new(Code::Unavailable, message)
            })
        };
        let reading = self.0.lock().get_or_insert_with(|| read.boxed().shared()).clone();
        reading.await.inspect_err(|_| *self.0.lock() = None)
    }
}
