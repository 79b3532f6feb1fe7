//! Checks reads and watches in a run that has several logs, because a recovery discarded the tail of one.

use crate::check::Rules;
use crate::log::Log;
use crate::op::Op;
use crate::order::Order;
use crate::reads;
use crate::refusals::Compactions;
use crate::timeline::Timeline;
use crate::violation::Report;
use crate::watch::WatchRecord;
use crate::watch_check::{self, Expected};

/// Checks that each response, and each watch stream as a whole, is consistent with one of the logs.
///
/// A node that applied discarded entries restarts before it serves anything else, so no stream mixes logs. Real-time
/// order is not checked, because each log has its own.
pub fn check_against_logs(ops: &[Op], watches: &[WatchRecord], logs: &[Log], rules: &Rules) -> Report {
    let compactions = Compactions::new(&[], rules);
    let known: Vec<(&Log, Timeline, Order)> =
        logs.iter().map(|log| (log, Timeline::new(log), Order::new(&[], &[], log.base_revision, log.head()))).collect();
    let mut report = Report::default();
    for op in ops {
        report.extend(check_any(&known, |(log, timeline, _), report| {
            reads::check_responses(std::slice::from_ref(op), log, timeline, report);
        }));
    }
    for record in watches {
        for (number, session) in record.sessions.iter().enumerate() {
            let alone = WatchRecord {
                name: format!("{} ({number})", record.name),
                sessions: vec![session.clone()],
                complete_through: record.complete_through.filter(|_| number + 1 == record.sessions.len()),
            };
            report.extend(check_any(&known, |(log, timeline, order), report| {
                watch_check::check(
                    &alone,
                    &Expected { log, timeline, order, compactions: &compactions, rules },
                    report,
                );
            }));
        }
    }
    report
}

/// An empty report if the check passes for any log, otherwise the report for the last log.
fn check_any<T>(logs: &[T], check: impl Fn(&T, &mut Report)) -> Report {
    let mut found = Report::default();
    for log in logs {
        found = Report::default();
        check(log, &mut found);
        if found.is_empty() {
            break;
        }
    }
    found
}
