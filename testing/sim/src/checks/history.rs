//! Checks what clients saw against the committed log, with `netsy_history`.

use super::log::{Branch, Entries, last_revision};
use crate::node::node_id;
use crate::world::World;
use netsy_api::log::{Entry, Mutation};
use netsy_api::mvccpb::event::EventType;
use netsy_api::mvccpb::{Event, KeyValue};
use netsy_history::{Bump, History, Log, NodeState, Op, Outcome, Rules, WatchRecord, check_against_logs, steps};
use std::collections::BTreeSet;
use std::sync::Arc;

/// How long a forwarded write waits for its own node to apply it (`service/src/forward/relay.rs`).
const CATCH_UP_MS: u64 = 4_000;

pub(crate) fn check(world: &World, states: Vec<NodeState>) {
    let (mut ops, watches) = {
        let clients = &mut *world.clients.lock();
        (
            std::mem::take(&mut clients.ops),
            clients.watchers.iter().flat_map(|watcher| watcher.records.clone()).collect::<Vec<_>>(),
        )
    };
    let rules = Rules {
        watch_headers_run_ahead: false,
        units_per_second: Some(1_000),
        lease_slack: 100 + world.scenario.drift_ppm / 100,
        auto_compaction: true,
        compactions_wait_for_watches: world.scenario.always_connected,
        monotonic_across_restarts: false,
        catch_up_max: Some(CATCH_UP_MS),
        stalled: world.clients.lock().stalled.clone(),
    };
    let mut log = world.log.lock();
    log.finish();
    let lossy: Vec<_> =
        log.branches.iter().filter(|branch| branch.entries.values().any(|entry| branch.lost(entry))).collect();
    let logs: Vec<_> =
        lossy.iter().map(|branch| (&branch.entries, branch.until)).chain([(&log.entries, u64::MAX)]).collect();
    let mut reports = vec![];
    if logs.len() == 1 {
        reports
            .push(without_bumps(History { ops, watches, states, rules, ..History::default() }, &log.entries).check());
    } else {
        world.journal.count("recovery lost entries");
        // No revision is issued twice, so a response's revision identifies the log of the node that sent it.
        let log_of = |revision: i64| {
            let has = |(entries, _): &(&Entries, u64)| entries.values().any(|entry| entry.revision.0 == revision);
            logs.iter().rposition(has).unwrap_or(logs.len() - 1)
        };
        let mut since = 0;
        for (number, (entries, until)) in logs.iter().enumerate() {
            let history = |ops, watches| {
                let history =
                    History { ops, watches, states: states.clone(), rules: rules.clone(), ..History::default() };
                without_bumps(history, entries)
            };
            let mut period = during(&ops, since, *until);
            let late = lossy.get(number).map_or(vec![], |branch| take_served_by_lost_voters(&mut ops, branch));
            if !late.is_empty() {
                world.journal.count("lost voters served");
            }
            period.extend(late);
            reports.push(history(period, vec![]).check());
            since = *until;
            // Serializable reads and watches may come from a node that has not learned of a recovery.
            let is_here = |op: &&Op| {
                let log = |revision| continued_by(&lossy, op, revision).unwrap_or_else(|| log_of(revision));
                op.request.is_serializable() && op.done().is_some_and(|done| log(done.revision) == number)
            };
            let streams = streams(&watches, |newest| log_of(newest) == number);
            let stale = history(ops.iter().filter(is_here).cloned().collect(), streams);
            reports.push(check_against_logs(&stale.ops, &stale.watches, &[stale.log], &rules));
        }
    }
    for report in reports.iter().filter(|report| !report.is_empty()) {
        world.journal.violation(format!("history: {report}"));
    }
}

/// R12: the branch in which the lost voter that served `op` issued `revision`. The recovery may have kept an uncommitted entry
/// with the same revision.
fn continued_by(branches: &[&Branch], op: &Op, revision: i64) -> Option<usize> {
    branches.iter().rposition(|branch| {
        let is_lost_there = |entry: &Arc<Entry>| entry.revision.0 == revision && branch.lost(entry);
        branch.lost_voters.contains(&node_id(op.node as usize)) && branch.entries.values().any(is_lost_there)
    })
}

/// Adds the log of `entries` to `history`, and makes its revisions dense.
fn without_bumps(mut history: History, entries: &Entries) -> History {
    history.log = Log::new(steps(entries.values().flat_map(|entry| events(entry))));
    for entry in entries.values().rev() {
        if let Some(from) = entry.bumped_from() {
            history.remove_bump(Bump { from: from.0, to: entry.revision.0 }, 0);
        }
    }
    history
}

/// The linearizable operations of one period between recoveries. Those that cross its bounds have an unknown outcome.
fn during(ops: &[Op], since: u64, until: u64) -> Vec<Op> {
    let is_known = |op: &Op| op.returned < until && (op.invoked >= since || matches!(op.outcome, Outcome::Refused(_)));
    let begun = ops.iter().filter(|op| op.invoked < until && !op.request.is_serializable());
    begun.map(|op| if is_known(op) { op.clone() } else { Op { outcome: Outcome::Unknown, ..op.clone() } }).collect()
}

/// R12: the linearizable operations that lost voters may have served from `branch` after its recovery. Their outcome in
/// `ops` becomes unknown. A refusal has no revision that identifies its log, so it is unknown on both sides.
fn take_served_by_lost_voters(ops: &mut [Op], branch: &Branch) -> Vec<Op> {
    let newest = last_revision(&branch.entries);
    let is_late = |op: &Op| op.invoked >= branch.until && !op.request.is_serializable();
    let is_from_branch = |op: &Op| op.done().is_some_and(|done| done.revision <= newest);
    let is_on_lost_voter = |op: &Op| branch.lost_voters.contains(&node_id(op.node as usize));
    let served = ops.iter().filter(|op| is_late(op) && is_from_branch(op) && is_on_lost_voter(op));
    let processes: BTreeSet<_> = served.map(|op| (op.node, op.session)).collect();
    let mut taken = vec![];
    for op in ops.iter_mut().filter(|op| is_late(op) && processes.contains(&(op.node, op.session))) {
        if op.done().is_none() {
            op.outcome = Outcome::Unknown;
        } else if !is_from_branch(op) {
            continue;
        }
        taken.push(op.clone());
        op.outcome = Outcome::Unknown;
    }
    taken
}

/// The streams whose newest revision is `wanted`, each as a watcher of its own.
fn streams(watches: &[WatchRecord], wanted: impl Fn(i64) -> bool) -> Vec<WatchRecord> {
    let mut found = vec![];
    for record in watches {
        for session in &record.sessions {
            if session.messages.iter().map(|message| message.revision).max().is_some_and(&wanted) {
                found.push(WatchRecord {
                    name: record.name.clone(),
                    sessions: vec![session.clone()],
                    complete_through: None,
                });
            }
        }
    }
    found
}

fn events(entry: &Entry) -> impl Iterator<Item = Event> {
    entry.numbered().filter(|(.., mutation)| mutation.is_key_change()).filter_map(|(revision, _, mutation)| {
        let mod_revision = revision.0;
        let (kind, kv) = match mutation.clone() {
            Mutation::Put { key, value, create_revision, version, lease } => (
                EventType::Put,
                KeyValue { key, value, create_revision: create_revision.0, mod_revision, version, lease: lease.0 },
            ),
            Mutation::Delete { key } => (EventType::Delete, KeyValue { key, mod_revision, ..KeyValue::default() }),
            _ => return None,
        };
        Some(Event { r#type: kind as i32, kv: Some(kv), prev_kv: None })
    })
}
