//! Whether etcd is still fenced after the cutover. Only a status request checks it, because etcd is normally gone by then.

use super::connection::Member;
use futures::future::join_all;
use netsy_api::etcdserverpb::{AlarmMember, AlarmType};
use netsy_api::record::Migration;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};

const CHECK_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone, Copy)]
pub(super) struct Fence {
    /// etcd's revision.
    pub(super) revision: i64,
    has_alarm: bool,
}

impl Fence {
    fn new(revision: i64, alarms: &[AlarmMember]) -> Self {
        Self { revision, has_alarm: alarms.iter().any(|alarm| alarm.alarm() == AlarmType::Corrupt) }
    }

    /// Empty if the fence has held.
    pub(super) fn problem(self, final_revision: i64) -> String {
        if self.revision > final_revision {
            format!(
                "etcd's fence was lifted, and netsy lacks its revisions {} to {}: stop etcd and the clients that still \
                 use it, and keep its data until you have looked at those writes",
                final_revision + 1,
                self.revision
            )
        } else if self.has_alarm {
            String::new()
        } else {
            "etcd's fence was lifted, so it accepts writes that netsy will not get: stop etcd".to_owned()
        }
    }
}

/// When the last check began, and its result. Status needs no login, so concurrent requests share a check.
#[derive(Default)]
pub(super) struct FenceChecker(Mutex<Option<(Instant, Option<Fence>)>>);

impl FenceChecker {
    /// `None` if no member of that etcd responds.
    pub(super) async fn check(&self, record: &Migration) -> Option<Fence> {
        let requested = Instant::now();
        let mut last = self.0.lock().await;
        if let Some((began, fence)) = *last
            && began > requested
        {
            return fence;
        }
        let began = Instant::now();
        let mut reads = vec![];
        for url in &record.endpoints {
            reads.push(timeout(CHECK_TIMEOUT, read(url, record.etcd_cluster_id)));
        }
        let results = join_all(reads).await;
        let fence = results.into_iter().filter_map(|result| result.ok().flatten()).max_by_key(|fence| fence.revision);
        *last = Some((began, fence));
        fence
    }
}

async fn read(url: &str, cluster_id: u64) -> Option<Fence> {
    let member = Member::connect(url, Arc::default()).await.ok()?;
    let header = member.probe(0, true).await.ok()?;
    if header.cluster_id != cluster_id {
        return None;
    }
    Some(Fence::new(header.revision, &member.alarms().await.ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_fence_holds_only_with_its_alarm_and_no_later_write() {
        let problem = |revision: i64, alarm: AlarmType| {
            Fence::new(revision, &[AlarmMember { member_id: 1, alarm: alarm.into() }]).problem(7)
        };
        assert_eq!(problem(7, AlarmType::Corrupt), "");
        assert!(problem(7, AlarmType::Nospace).contains("was lifted"));
        assert!(problem(9, AlarmType::Corrupt).contains("revisions 8 to 9"));
        assert!(Fence::new(7, &[]).problem(7).contains("accepts writes"));
    }
}
