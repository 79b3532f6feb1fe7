//! The entry point: runs every checker on a history.

use crate::leases::Leases;
use crate::log::Log;
use crate::op::Op;
use crate::order::Order;
use crate::refusals::Compactions;
use crate::states::{NodeState, check_states};
use crate::timeline::Timeline;
use crate::violation::Report;
use crate::watch::WatchRecord;
use crate::writes::{Cause, find_causes};
use crate::{reads, refusals, watch_check};

/// The guarantees that a run adds to etcd's, and its unit of time.
#[derive(Clone, Debug, Default)]
pub struct Rules {
    /// Time units per second. `None` if timestamps only give an order; lease durations are then not checked.
    pub units_per_second: Option<u64>,
    /// How early a lease may expire by the clients' clock, in time units, to allow for drift.
    pub lease_slack: u64,
    /// The server compacts automatically, so any compaction may have happened at any time.
    pub auto_compaction: bool,
    /// Automatic compaction keeps the events that an active watch needs, so only a client's compaction may overtake a
    /// watch. Holds only for runs in which no node was down or disconnected.
    pub compactions_wait_for_watches: bool,
    /// The header of a watch response may run ahead of its events, as in etcd and in netsy 0.5.0 and earlier.
    pub watch_headers_run_ahead: bool,
    /// A node's response revisions never decrease, even across its restarts.
    pub monotonic_across_restarts: bool,
    /// How long a node waits to apply a forwarded write before it responds anyway, in time units. Also covers
    /// transactions that could have written. `None` means that it always waits.
    pub catch_up_max: Option<u64>,
    /// The operations, as client and time of invocation, whose node could not apply when it responded. It then waits no longer.
    pub stalled: Vec<(u32, u64)>,
}

/// Everything recorded in one run.
#[derive(Clone, Debug, Default)]
pub struct History {
    /// The client operations, in any order.
    pub ops: Vec<Op>,
    /// The responses that watchers received.
    pub watches: Vec<WatchRecord>,
    /// All key changes, as the surviving nodes have them at the end of the run.
    pub log: Log,
    /// State digests of the nodes and of a restore from the bucket.
    pub states: Vec<NodeState>,
    /// The guarantees to check.
    pub rules: Rules,
}

impl History {
    /// Runs every check and returns the violations.
    pub fn check(&self) -> Report {
        let mut report = Report::default();
        let Self { ops, watches, log, states, rules } = self;
        log.check_dense(&mut report);
        let timeline = Timeline::new(log);
        let mut order = Order::new(ops, watches, log.base_revision, log.head());
        let leases = Leases::new(ops, rules);
        let compactions = Compactions::new(ops, rules);

        let causes = find_causes(ops, log, &timeline, &order, &leases, &mut report);
        let sent = causes.iter().map(|cause| match cause {
            Cause::Op(at) => ops[*at].invoked,
            Cause::Expiry(_) | Cause::Unknown => 0,
        });
        // Indexed by position in the log, so a gap (reported above) shifts the times.
        order.set_possible_from(sent.collect());

        reads::check_responses(ops, log, &timeline, &mut report);
        reads::check_real_time(ops, &order, &mut report);
        reads::check_monotonic(ops, rules, &mut report);
        reads::check_attached(ops, log, &causes, &timeline, &leases, &mut report);
        leases.check_responses(&order, &timeline, &mut report);
        refusals::check(ops, &order, &timeline, &leases, &compactions, &mut report);
        let truth = watch_check::Expected { log, timeline: &timeline, order: &order, compactions: &compactions, rules };
        for record in watches {
            watch_check::check(record, &truth, &mut report);
        }
        check_states(states, &mut report);
        report
    }
}
