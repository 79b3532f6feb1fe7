//! Reads a key range from a running cluster, in pages that fit a response.

use super::node_connection::CallCause;
use netsy_api::etcdserverpb::{RangeRequest, RangeResponse};

/// Pages shrink while their keys and values are too large.
const PAGE_KEYS_MAX: i64 = 1000;

pub struct RangePages {
    /// `None` after the last page.
    next: Option<RangeRequest>,
}

impl RangePages {
    pub fn new(key: Vec<u8>, range_end: Vec<u8>) -> Self {
        let key = key.into();
        let range_end = range_end.into();
        Self { next: Some(RangeRequest { key, range_end, limit: PAGE_KEYS_MAX, ..RangeRequest::default() }) }
    }

    /// The first page is returned even if it is empty.
    /// Pages are not pinned to one revision, so a later page may include later writes.
    pub async fn next(
        &mut self,
        send: &impl AsyncFn(RangeRequest) -> anyhow::Result<RangeResponse>,
    ) -> anyhow::Result<Option<RangeResponse>> {
        let Some(mut request) = self.next.take() else { return Ok(None) };
        let page = loop {
            match send(request.clone()).await {
                Err(error) if request.limit > 1 && CallCause::of(&error) == CallCause::ResponseTooLarge => {
                    request.limit /= 2
                }
                page => break page?,
            }
        };

        if page.more
            && let Some(last) = page.kvs.last()
        {
            self.next = Some(RangeRequest {
                key: [&last.key[..], &[0]].concat().into(),
                limit: (request.limit * 2).min(PAGE_KEYS_MAX),
                ..request
            });
        }
        Ok(Some(page))
    }
}
