//! Adopts listings of the registrations and the applied member list, and reports to the engine which members must not get a
//! vote.

use crate::cluster::member_list::MemberList;
use crate::cluster::registrations::{keep, keeps_name};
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
    /// Adopts a listing that `began` then. Listings overlap, so one that began before the adopted one is ignored.
    pub(crate) fn observe_registrations(&self, began: Instant, listed: Vec<Registration>) {
        let mut newest = self.newest_listing.lock();
        if newest.is_some_and(|newest| began < newest) {
            return;
        }
        *newest = Some(began);
        let registry = &self.context.registry;
        let peers = &self.workers.peers;
        let mut found = listed.clone();
        keep(registry, peers, &mut found);
        self.adopt(found, true);
        if registry.registrations().iter().any(|known| !listed.contains(known)) {
            registry.store.guard.suspected.notify_one();
        }
        // R26: no peer admits a member that was removed in its absence, so its log will never tell it.
        let me = &registry.me;
        let votes = || registry.store.newest().is_some_and(|newest| keeps_name(&newest, &me.node_id, me.incarnation));
        if listed.iter().any(|r| r.node_id == me.node_id && r.is_removed()) && !peers.any_connected() && !votes() {
            registry.set_removed();
        }
    }

    /// Adopts the applied member list, and returns it.
    pub(crate) fn member_list(&self) -> Arc<MemberList> {
        let registry = &self.context.registry;
        let _in_order = self.newest_listing.lock();
        let records = self.context.state.store.records().all().members.clone();
        let before = registry.member_list();
        if !Arc::ptr_eq(&records, &before.records) {
            match MemberList::decode(records) {
                Ok(list) => registry.set_member_list(list),
                Err(error) => self.halt(format!("the member list in the log cannot be decoded: {error}")),
            }

            let list = registry.member_list();
            let mut known = registry.registrations().to_vec();
            let has_left = |r: &Registration| {
                let runs = registry.is_own(r) || self.workers.peers.connected_for(&r.node_id).is_some();
                before.get(&r.node_id).is_some() && list.get(&r.node_id).is_none() && !runs
            };
            known.retain(|r| !has_left(r) || !r.is_removed());
            for registration in &mut known {
                registration.stopped |= has_left(registration);
            }
            self.adopt(known, false);
        }
        registry.member_list()
    }

    pub(crate) async fn follow_member_list(self: Arc<Self>) {
        let mut applied = self.context.state.store.records().watch_members();
        loop {
            self.member_list();
            if applied.changed().await.is_err() {
                return;
            }
        }
    }

    fn adopt(&self, found: Vec<Registration>, is_listing: bool) {
        let registry = &self.context.registry;
        let before = self.context.registry.registrations();
        registry.set_registrations(found, is_listing);
        let known = registry.registrations();
        for (node_id, member) in known.iter().filter_map(|r| Some((&r.node_id, r.membership()?))) {
            self.handle(Input::HoldLearner { node: node_id.clone(), held: member.learner || member.removed });
        }
        // The engine notices only a new first URL in the bucket.
        let must_dial = |now: &Registration| {
            (now.peer_urls.len() > 1 || now.membership().is_some_and(|member| member.peer_urls_updated))
                && before.iter().all(|r| r.node_id != now.node_id || r.peer_urls != now.peer_urls)
        };
        if known.iter().any(must_dial) {
            self.dial_peers();
        }
    }

    /// The registrations, read again if they are older than `age_max` and the bucket responds promptly.
    pub(crate) async fn registrations(&self, age_max: Duration) -> Arc<Vec<Registration>> {
        let registry = &self.context.registry;
        if registry.should_read_registrations(age_max) {
            let began = Instant::now();
            let (done, read) = oneshot::channel();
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
