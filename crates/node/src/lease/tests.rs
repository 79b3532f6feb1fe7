use super::LATE_RESPONSE_MS;
use crate::error::Unavailable;
use crate::host::clock::boot_millis;
use crate::test_nodes::{HungDisk, alone, eventually};
use netsy_api::etcdserverpb::PutRequest;
use netsy_api::ids::LeaseId;
use netsy_mvcc::WriteRequest;
use std::sync::atomic::Ordering;
use std::task::Poll;
use std::time::Duration;
const HANGS: Duration = Duration::from_secs(5);

#[tokio::test]
async fn the_first_renewal_of_a_term_leaves_an_entry() {
    let directory = tempfile::tempdir().expect("a directory");
    let node = alone(directory.path(), |_| ()).await;
    let log_end = || {
        let store = node.components.state.store.read();
        (store.last_term(), store.last_index())
    };
    let lease = LeaseId(7);
    node.lease_grant(lease, 60).await.expect("granted");
    let granted = log_end();
    // A renewal needs no entry of its own if the term already has one.
    assert_eq!(node.lease_keep_alive(lease).await, Ok(Some(60)));
    assert_eq!(log_end(), granted);
    let term = node.term();
    node.components.driver.depose(term);
    node.serving().await.expect("serves again");
    assert_eq!(log_end(), granted, "the next term has none yet");
    assert_eq!(node.lease_keep_alive(lease).await, Ok(Some(60)));
    let renewed = log_end();
    assert_eq!(renewed, (node.term(), granted.1.next()));
    assert!(renewed.0 > term && node.components.state.applied_index() == renewed.1, "the response follows the commit");
    assert_eq!(node.lease_keep_alive(lease).await, Ok(Some(60)));
    assert_eq!(log_end(), renewed);
    node.finish().await;
}

#[tokio::test]
async fn a_lease_has_its_full_ttl_at_the_time_of_the_response() {
    let directory = tempfile::tempdir().expect("a directory");
    let node = alone(directory.path(), |_| ()).await;
    let lease = LeaseId(7);
    let late = Duration::from_millis(2 * LATE_RESPONSE_MS);
    let left_at = |then| node.components.state.store.read().lease(lease, then).map(|info| info.remaining_seconds);
    // While commands are paused, committed entries are not applied and leadership is not confirmed.
    let guard = node.components.driver.pause_commands().await;
    let mut granted = Box::pin(node.lease_grant(lease, 60));
    assert!(futures::poll!(&mut granted).is_pending());
    tokio::time::sleep(late).await;
    let before = boot_millis();
    drop(guard);
    granted.await.expect("granted");
    assert!(left_at(before) >= Some(60), "{:?}", left_at(before));
    let guard = node.components.driver.pause_commands().await;
    let mut renewed = Box::pin(node.lease_keep_alive(lease));
    assert!(futures::poll!(&mut renewed).is_pending());
    tokio::time::sleep(late).await;
    let before = boot_millis();
    drop(guard);
    assert_eq!(renewed.await, Ok(Some(60)));
    assert!(left_at(before) >= Some(60), "{:?}", left_at(before));
    node.finish().await;
}

#[tokio::test]
async fn a_renewal_that_waits_for_leadership_confirmation_goes_to_the_next_primary() {
    let directory = tempfile::tempdir().expect("a directory");
    let node = alone(directory.path(), |_| ()).await;
    node.lease_grant(LeaseId(7), 60).await.expect("granted");
    let primary = node.components.driver.role().primary().expect("it leads");
    // Leadership is confirmed by reading the manifest, which does not start while commands are paused.
    let guard = node.components.driver.pause_commands().await;
    let mut renewed = Box::pin(node.lease_keep_alive(LeaseId(7)));
    assert!(futures::poll!(&mut renewed).is_pending());
    primary.end(Unavailable::LeaderChanged);
    let renewed = tokio::time::timeout(HANGS, renewed).await.expect("it does not wait any more");
    assert_eq!(renewed, Err(Unavailable::NotPrimary.into()));
    drop(guard);
    node.finish().await;
}

#[tokio::test]
async fn a_committed_lease_is_found_even_if_not_applied_yet() {
    let directory = tempfile::tempdir().expect("a directory");
    let node = alone(directory.path(), |config| config.copies_min = 1).await;
    // The grant is committed, so replicas may have applied it, but this node has not yet.
    let granting = node.clone();
    let before = node.components.state.applied_index();
    let guard = node.components.driver.pause_commands().await;
    let granted = tokio::spawn(async move { granting.lease_grant(LeaseId(7), 60).await });
    eventually("the commit", || node.components.driver.committed() != before).await;
    let mut found = Box::pin(node.lease_time_to_live(LeaseId(7), false));
    assert!(futures::poll!(&mut found).is_pending());
    drop(guard);
    assert_eq!(found.await.expect("a response").map(|lease| lease.granted_ttl), Some(60));
    granted.await.expect("no panic").expect("granted");
    node.finish().await;
}
#[tokio::test]
async fn only_expired_leases_are_counted_as_expired() {
    let directory = tempfile::tempdir().expect("a directory");
    let node = alone(directory.path(), |config| config.copies_min = 1).await;
    let expired = || node.components.metrics.leases_expired.load(Ordering::Relaxed);
    // The client has already revoked the lease.
    let expire = |now_ms| node.components.proposer.submit(WriteRequest::LeaseExpire { id: LeaseId(7), now_ms });
    expire(u64::MAX).await.expect("nothing to do");
    assert_eq!(expired(), 0);
    // A late renewal expires the lease with this request, and nothing expires it again later.
    node.lease_grant(LeaseId(7), 60).await.expect("granted");
    expire(u64::MAX).await.expect("ended");
    assert_eq!(expired(), 1);
    node.finish().await;
}

#[tokio::test]
async fn expiries_interrupted_by_the_end_of_a_term_are_not_failures() {
    let directory = tempfile::tempdir().expect("a directory");
    let node = alone(directory.path(), |config| config.copies_min = 1).await;
    let primary = node.components.driver.role().primary().expect("it leads");
    let guard = node.components.driver.pause_commands().await;
    // Requests behind an uncommitted write wait for it.
    let put = PutRequest { key: "k".into(), value: "v".into(), ..PutRequest::default() };
    let mut written = Box::pin(node.write(WriteRequest::Put(put)));
    assert!(futures::poll!(&mut written).is_pending());
    let ids = vec![LeaseId(1), LeaseId(2)];
    let mut ended = Box::pin(node.components.leases.expire_all(&primary, ids, boot_millis()));
    assert!(futures::poll!(&mut ended).is_pending());
    eventually("three waiting writes", || primary.publisher.waiting() >= 3).await;
    primary.end(Unavailable::LeaderChanged);
    assert_eq!(ended.await, None);
    assert_eq!(written.await, Err(Unavailable::LeaderChanged.into()), "it was begun: nobody knows");
    drop(guard);
    node.finish().await;
}

#[tokio::test]
async fn one_check_revokes_every_expired_lease() {
    let directory = tempfile::tempdir().expect("a directory");
    let node = alone(directory.path(), |config| config.copies_min = 1).await;
    let primary = node.components.driver.role().primary().expect("it leads");
    let grants = (1..=1_700).map(|id| node.lease_grant(LeaseId(id), 60));
    futures::future::try_join_all(grants).await.expect("granted");
    // A lease that no check has seen yet would get its TTL again.
    node.components.leases.revoke_expired(&primary, boot_millis()).await;
    node.components.leases.revoke_expired(&primary, boot_millis() + 61_000).await;
    assert_eq!(node.components.metrics.leases_expired.load(Ordering::Relaxed), 1_700);
    node.finish().await;
}

#[tokio::test]
async fn a_renewal_waits_for_the_revocation_of_its_lease_and_for_no_other_write() {
    let directory = tempfile::tempdir().expect("a directory");
    let node = alone(directory.path(), |config| config.copies_min = 1).await;
    let kept = LeaseId(7);
    let revoked = LeaseId(8);
    for id in [kept, revoked] {
        node.lease_grant(id, 600).await.expect("granted");
    }
    // The revocation is at the head, and nothing will commit it.
    let disk = HungDisk::of(&node).await;
    let before = node.components.state.applied_index();
    let readers = crate::apply::history::StoredValues(&node.components.local.readers);
    let revoke = WriteRequest::LeaseRevoke { id: revoked };
    let time = netsy_api::ids::UnixMillis(0);
    node.components.state.store.write().evaluate(node.term(), time, &revoke, &readers).expect("evaluated");
    let primary = node.components.driver.role().primary().expect("it leads");
    {
        let _locked = node.components.state.store.write();
        assert_eq!(node.components.leases.renew_timer(&primary, kept).map(|(ttl, _)| ttl), Some(600));
        assert_eq!(node.components.leases.renew_timer(&primary, revoked), None);
    }

    // The other lease's renewal begins later, and overtakes the waiting renewal.
    let mut waiting = Box::pin(node.lease_keep_alive(revoked));
    assert_eq!(futures::poll!(&mut waiting), Poll::Pending);
    assert_eq!(tokio::time::timeout(12 * HANGS, node.lease_keep_alive(kept)).await, Ok(Ok(Some(600))));
    assert_eq!(futures::poll!(&mut waiting), Poll::Pending);
    drop(waiting);

    node.components.state.store.write().rollback(before).expect("rolled back");
    disk.resume().await;
    assert_eq!(node.lease_keep_alive(revoked).await, Ok(Some(600)));
    node.finish().await;
}
