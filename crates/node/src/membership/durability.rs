//! Strengthens the cluster's `quorum` and `copies_min` to what its members' settings state.

use crate::cluster::Registry;
use crate::driver::Driver;
use crate::driver::requests::OperatorRequest;
use crate::write::primary::Primary;
use netsy_bucket::control::durability::Durability;
use std::time::Duration;

/// After this long, an attempt makes way for an operator's request, and takes any new statement into account.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_PAUSE: Duration = Duration::from_millis(20);

/// Runs until the term of `primary` ends.
pub(crate) async fn run(primary: &Primary, registry: &Registry, driver: &Driver) {
    tokio::select! {
        biased;
        () = primary.ended() => {}
        () = strengthen_repeatedly(registry, driver) => {}
    }
}

async fn strengthen_repeatedly(registry: &Registry, driver: &Driver) {
    let mut required = registry.required_durability().subscribe();
    let mut logged = None;
    while let Ok(Some(wanted)) = required.wait_for(Option::is_some).await.map(|wanted| *wanted) {
        let Durability { quorum, copies_min } = wanted;
        if logged.replace(wanted) != Some(wanted) {
            tracing::info!(
                event = "durability_raised",
                quorum,
                copies_min,
                "a member's settings state more durability than the cluster has; writes wait until the cluster has changed"
            );
        }

        let request = OperatorRequest::SetCluster { quorum: Some(quorum), copies_min: Some(copies_min) };
        let is_replaced = || (*registry.required_durability().borrow() != Some(wanted)).then_some(());
        let outcome = tokio::time::timeout(ATTEMPT_TIMEOUT, driver.operate(request, is_replaced)).await;
        if outcome != Ok(Ok(())) {
            tracing::debug!(?outcome, "could not raise the cluster's durability; retrying");
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }
}
