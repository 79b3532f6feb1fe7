//! Reads registrations outside the engine's schedule, and reports to the engine which members must not get a vote.

use crate::cluster::lost_registrations;
use crate::driver::Driver;
use netsy_objects::manifest::Registration;
use netsy_protocol::step::Input;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::Instant;

/// A listing waits this long for the bucket, and then uses the cached registrations.
const READ_TIMEOUT: Duration = Duration::from_millis(500);

impl Driver {
    /// Adopts a listing that `began` then. Listings overlap, so one that began before the adopted one is ignored: it could
    /// undo a change of membership.
    pub(crate) fn observe_registrations(&self, began: Instant, mut found: Vec<Registration>) {
        let mut newest = self.newest_listing.lock();
        if newest.is_some_and(|newest| began < newest) {
            return;
        }
        *newest = Some(began);
        if lost_registrations::keep(&self.context.registry, &self.workers.peers, &mut found) {
            self.context.registry.store.guard.suspected.notify_one();
        }
        for (node_id, member) in found.iter().filter_map(|r| Some((&r.node_id, r.membership()?))) {
            self.handle(Input::HoldLearner { node: node_id.clone(), held: member.learner || member.removed });
        }
        // The engine notices a change of the first URL only.
        let before = self.context.registry.registrations();
        let has_other_urls = |now: &Registration| {
            before.iter().all(|r| r.node_id != now.node_id || r.peer_urls.get(1..) != now.peer_urls.get(1..))
        };
        let must_dial = found.iter().any(|now| now.peer_urls.len() > 1 && has_other_urls(now));
        self.context.registry.set_registrations(found);
        if must_dial {
            self.dial_peers();
        }
    }

    /// The registrations, read again if they are older than `age_max` and the bucket responds promptly.
    pub(crate) async fn registrations(&self, age_max: Duration) -> Arc<Vec<Registration>> {
        let registry = &self.context.registry;
        if registry.should_read_registrations(age_max) {
            let (began, (done, read)) = (Instant::now(), oneshot::channel());
            // A slow read continues, for the next listing.
            self.spawn("reading registrations", |driver| async move {
                let _ = done.send(driver.refresh_registrations().await);
            });
            if tokio::time::timeout(READ_TIMEOUT, read).await.is_err() {
                registry.registrations_unavailable(began);
            }
        }
        registry.registrations()
    }

    /// The current registrations, or the cached ones if the read fails.
    pub(crate) async fn refresh_registrations(&self) -> Arc<Vec<Registration>> {
        let registry = &self.context.registry;
        let began = Instant::now();
        match registry.store.registrations().await {
            Ok(found) => self.observe_registrations(began, found),
            Err(error) => {
                tracing::warn!(
                    event = "registrations_unreadable",
                    %error,
                    "could not read node registrations; using the cached list"
                );
                registry.registrations_unavailable(Instant::now());
                self.handle(Input::ListNodes);
            }
        }
        registry.registrations()
    }
}
