//! Whether the data fits the quotas of the next start.
//!
//! Only an open database knows its size. And a node starts above its quota, so that an operator can delete keys. So this
//! step fails only in a running node, and only for a quota that is lower than the present one.

use super::{NextStart, Predecessor, StepResult};

#[derive(Debug, thiserror::Error)]
#[error(
    "{quota} is now {bytes_max} bytes, but {used} are in use, so writes would be refused: raise it, or delete data first"
)]
struct Exceeded {
    quota: String,
    bytes_max: u64,
    used: u64,
}

pub(super) fn check(next: &NextStart, predecessor: &Predecessor) -> StepResult {
    let (Some(quotas), Some(running)) = (&next.quotas, predecessor.running()) else { return Ok(()) };
    let node = &running.node;

    let used = node.components.local.usage.bytes();
    let bytes_max = quotas.db_bytes_max;
    if bytes_max < node.config().db_bytes_max && used >= bytes_max {
        return Err(Exceeded { quota: "the database's quota".to_owned(), bytes_max, used }.into());
    }

    for usage in node.quota_usage() {
        let Some(quota) = quotas.by_prefix.iter().find(|quota| quota.pattern == usage.quota.pattern) else { continue };
        let bytes_max = quota.bytes_max;
        let is_exempt = bytes_max == 0;
        if !is_exempt && bytes_max < usage.quota.bytes_max && usage.bytes >= bytes_max {
            let quota = format!("the quota of {:?}", quota.pattern);
            return Err(Exceeded { quota, bytes_max, used: usage.bytes }.into());
        }
    }
    Ok(())
}
