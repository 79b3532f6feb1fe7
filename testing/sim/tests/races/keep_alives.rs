//! A keep-alive that has waited is checked again before its response.
//!
//! The history checker counts a TTL from the request, so it allows both stale responses. The scripts check them instead.

use super::{A_WHILE, catches, scenario};
use netsy_history::{Request, Response};
use netsy_mutants::Mutant;
use netsy_runtime::simulation::Point;
use netsy_sim::scenario::Fault;
use netsy_sim::script::PRIMARY;

/// Above the workload's lease IDs.
const LEASE: i64 = 1_001;

#[test]
fn a_replica_that_has_promised_a_later_term_retries_a_forwarded_renewal() {
    const REPLICA: usize = 1;
    const PARTITION: u64 = 6_000;
    const STALE: &str = "a deposed Primary's renewal was acknowledged";

    catches(Mutant::ForwardedRenewalUnchecked, STALE, &scenario(), |cluster| async move {
        // No successor can upload the grant and serve, so the replica keeps waiting for the first Primary's response.
        for node in 0..3 {
            cluster.hold(node, Point::Upload);
        }
        cluster.call(Request::LeaseGrant { id: LEASE, ttl: 60 }).await;

        cluster.hold(PRIMARY, Point::Renewal);
        let keep_alive = cluster.send(REPLICA, Request::LeaseKeepAlive { id: LEASE });
        cluster.reached(PRIMARY, Point::Renewal).await;

        // The Primary sends no heartbeats, and does not hear of the election.
        let term = cluster.status(PRIMARY).term;
        cluster.hold(PRIMARY, Point::Outputs);
        for from in [1, 2] {
            cluster.inject(Fault::Cut { from, to: PRIMARY, length: PARTITION });
        }
        cluster.until("the replica promises a later term", || cluster.status(REPLICA).promised > term).await;

        cluster.release(PRIMARY, Point::Renewal);
        cluster.run_for(A_WHILE).await;
        cluster.check(cluster.response(keep_alive).is_none(), STALE);

        // The successor serves the retry.
        cluster.release(1, Point::Upload);
        cluster.release(2, Point::Upload);
        cluster.succeeded(keep_alive).await;
    });
}

#[test]
fn a_keep_alive_reports_a_lease_that_expired_while_it_waited() {
    const STALE: &str = "an expired lease was reported as renewed";

    catches(Mutant::LateRenewalUnchecked, STALE, &scenario(), |cluster| async move {
        cluster.call(Request::LeaseGrant { id: LEASE, ttl: 2 }).await;
        cluster.hold(PRIMARY, Point::RenewalConfirmation);
        let keep_alive = cluster.send(PRIMARY, Request::LeaseKeepAlive { id: LEASE });
        cluster.reached(PRIMARY, Point::RenewalConfirmation).await;

        let end = cluster.status(PRIMARY).end;
        cluster.until("the expiry is committed", || cluster.status(PRIMARY).visible > end).await;

        cluster.release(PRIMARY, Point::RenewalConfirmation);
        let response = cluster.succeeded(keep_alive).await.response;
        cluster.check(matches!(response, Response::LeaseKeepAlive { ttl: 0 }), STALE);
    });
}
