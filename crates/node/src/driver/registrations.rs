//! Adopts listings of the registrations and the applied member list, and reports to the engine which members must not get a
//! vote.

use crate::cluster::members::list::MemberList;
use crate::cluster::members::merge::{Merged, Update, check_listing, merge};
use crate::cluster::members::{Member, Members};
use crate::driver::Driver;
use crate::object_log::loader::LoadEvents;
use netsy_api::ids::NodeId;
use netsy_bucket::control::manifest::Registration;
use netsy_protocol::event::Event;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::Instant;

/// A listing waits this long for the bucket, and then uses the cached registrations.
const READ_TIMEOUT: Duration = Duration::from_millis(500);

/// Lets a member regain its vote when it is dropped, unless the member has been removed by then.
pub(crate) struct WithheldVote<'a> {
    driver: &'a Driver,
    node: NodeId,
}

impl Drop for WithheldVote<'_> {
    fn drop(&mut self) {
        // The lock keeps a tombstone from being adopted between the two steps.
        let _in_order = self.driver.newest_listing.lock();
        let withheld = self.driver.context.registry.members().is_removed(&self.node);
        self.driver.handle(Event::WithholdVote { node: self.node.clone(), withheld });
    }
}

impl Driver {
    /// Adopts a listing that `began` then. Listings overlap, so one that began before the adopted one is ignored.
    pub(crate) fn observe_registrations(&self, began: Instant, listed: Vec<Registration>) {
        let mut newest = self.newest_listing.lock();
        if newest.is_some_and(|newest| began < newest) {
            return;
        }
        *newest = Some(began);

        self.adopt(&Update::Listing(&listed));
        check_listing(&self.context.registry, &self.workers.peers, self.followed().as_ref(), &listed);
    }

    /// Adopts the applied member list, and returns it.
    pub(crate) fn adopt_member_list(&self) -> Arc<MemberList> {
        let registry = &self.context.registry;
        let _in_order = self.newest_listing.lock();
        let records = self.context.state.store.records().all().members.clone();
        let before = registry.member_list();
        if !Arc::ptr_eq(&records, &before.records) {
            match MemberList::decode(records) {
                Ok(list) => registry.set_member_list(list),
                Err(error) => self.halt(format!("the member list in the log cannot be decoded: {error}")),
            }
            self.adopt(&Update::MemberList { previous: &before });
        }
        registry.member_list()
    }

    pub(crate) async fn follow_member_list(self: Arc<Self>) {
        let mut applied = self.context.state.store.records().watch_members();
        loop {
            self.adopt_member_list();
            if applied.changed().await.is_err() {
                return;
            }
        }
    }

    /// Merges `update` into the registry, and passes the resulting roles and URLs to the engine and the connections.
    fn adopt(&self, update: &Update<'_>) {
        let Merged { before, after } = merge(&self.context.registry, &self.workers.peers, update);
        for member in after.known().filter(|member| member.is_etcd_member()) {
            let held = member.is_learner() || member.is_removed();
            self.handle(Event::HoldLearner { node: member.id.clone(), held });
            if member.is_removed() {
                self.handle(Event::WithholdVote { node: member.id.clone(), withheld: true });
            }
        }

        self.forget_departed(&before, &after);

        // The engine notices only a new first URL in the bucket.
        let must_dial = |member: &Member| {
            let urls = &member.decided.peer_urls;
            let engine_may_miss_urls = urls.len() > 1 || member.decided.has_updated_urls;
            let had_urls = before.known().any(|earlier| earlier.id == member.id && earlier.decided.peer_urls == *urls);
            engine_may_miss_urls && !had_urls
        };
        if after.known().any(must_dial) {
            self.dial_peers();
        }
    }

    /// Drops all that this process holds about the departed nodes whose registrations are gone.
    fn forget_departed(&self, before: &Members, after: &Members) {
        let peers = &self.workers.peers;
        let remaining: BTreeSet<_> = after.known().map(|member| &member.id).collect();
        let gone = before.known().filter(|member| member.has_departed() && !remaining.contains(&member.id));
        let unused = gone.filter(|member| !peers.is_in_use(&member.id, &self.context.registry));
        let forgotten: Vec<_> = unused.map(|member| member.id.clone()).collect();
        if forgotten.is_empty() {
            return;
        }

        self.handle(Event::ForgetNodes(forgotten.clone()));
        for node in &forgotten {
            peers.forget(node);
            self.context.metrics.forget_peer(node);
        }
    }

    /// While the result lives, this node as the Primary takes the vote of `node` and gives it none.
    pub(crate) fn withhold_vote(&self, node: &NodeId) -> WithheldVote<'_> {
        self.handle(Event::WithholdVote { node: node.clone(), withheld: true });
        WithheldVote { driver: self, node: node.clone() }
    }

    /// The members. The registrations are read again if they are older than `age_max` and the bucket responds promptly.
    pub(crate) async fn recent_members(&self, age_max: Duration) -> Arc<Members> {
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
        registry.members()
    }

    /// Reads the registrations again, and returns the members. If the read fails, those are the cached members.
    pub(crate) async fn refresh_registrations(&self) -> Arc<Members> {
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
                self.handle(Event::ListNodes);
            }
        }
        registry.members()
    }
}
