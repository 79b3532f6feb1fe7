//! Finds the time until which the bucket has every acknowledged write, for the Elector to record in its lock.

use crate::apply::AppliedState;
use crate::cluster::Registry;
use crate::driver::Driver;
use crate::host::clock::unix_millis;
use crate::log::LocalLog;
use netsy_bucket::control::complete_until::CompleteUntil;
use netsy_bucket::control::reach::LogReach;
use std::sync::Arc;
use std::time::Duration;

const INTERVAL: Duration = Duration::from_secs(2);

/// On the Elector, keeps finding a recent time until which the bucket has every acknowledged write.
///
/// A read index covers every write that was acknowledged before the index was requested. So once that index is
/// uploaded, the object log is complete until the time of the request.
pub(crate) async fn run(registry: Arc<Registry>, state: Arc<AppliedState>, local: Arc<LocalLog>, driver: Arc<Driver>) {
    loop {
        tokio::time::sleep(INTERVAL).await;

        // Where only the bucket commits, it is always complete, and the time shows only that the cluster still runs. That is
        // not worth the request that a read index would cost, so only a Primary records it, which needs no read index.
        let Some(manifest) = registry.manifest().filter(|manifest| !manifest.voters.is_empty()) else { continue };
        let disks_commit = !manifest.rule().only_object_log();
        if !disks_commit && !driver.role().is_primary() {
            continue;
        }

        if !driver.status().is_elector {
            continue;
        }

        let requested_at = unix_millis();
        if disks_commit && !matches!(tokio::time::timeout(INTERVAL, driver.read_index()).await, Ok(Ok(()))) {
            continue;
        }

        let applied = state.applied_index();
        let mut uploaded = local.watch_uploaded();
        let reach = match uploaded.wait_for(|point| point.last_index >= applied).await {
            Ok(point) => LogReach::from(&*point),
            Err(_closed) => return,
        };
        *registry.complete_until.lock() = Some(CompleteUntil { time: requested_at, reach });
    }
}
