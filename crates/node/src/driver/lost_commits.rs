//! Quarantines committed entries that the cluster's log no longer has, as after a voter was restored from a disk image.
//!
//! The engine refuses to truncate them (R7). The node then writes a report into its data directory, quarantines its
//! database and rejoins as a new incarnation. Status and metrics report the loss until an operator deletes the report.

use crate::driver::Driver;
use crate::error::{Ended, Unavailable};
use crate::host::report_files;
use crate::host::report_files::ReportFiles;
use crate::log::term_starts::TermStart;
use netsy_api::ids::LogIndex;
use netsy_protocol::event::{Event, LogSource};
use std::ops::RangeInclusive;

pub(crate) const LOST_COMMIT_REPORTS: ReportFiles = ReportFiles("lost-commits-");

impl Driver {
    /// Records that `index` is committed.
    pub(super) fn mark_committed(&self, index: LogIndex) {
        if let Some(term) = self.term_at(index) {
            self.commit_mark.set(index, term);
        }
    }

    /// R22: the entries from `own` on are not those that `source` has in a term with the same number.
    pub(super) fn drop_reused_term(&self, source: LogSource, own: TermStart) {
        tracing::warn!(
            event = "term_reused",
            term = own.term.0,
            first = own.index.0,
            "the cluster has elected this term twice, and this node's entries are from the other election. Was a voter's disk or \
             the bucket rolled back?"
        );
        self.handle(Event::TermReused { source, term: own.term, first: own.index });
    }

    /// Reports the `lost` entries and ends the node, so that its database is quarantined.
    pub(super) async fn quarantine(&self, lost: RangeInclusive<LogIndex>, why: String) {
        let first = lost.start().0;
        let last = lost.end().0;
        let incarnation = self.context.registry.me.incarnation;
        let path = LOST_COMMIT_REPORTS.path(&self.context.config.data_dir, incarnation);

        tracing::error!(
            event = "committed_entries_lost",
            first,
            last,
            report = %path.display(),
            "the cluster continued without committed entries; quarantining this node's copy. Was a voter's disk rolled back?"
        );

        let text = format!(
            "Entries {first} to {last} were committed, but the cluster continued without them.\n\
         Later entries in the same database may have been acknowledged too. To list them all, run in this directory:\n\n  \
         sqlite3 set-aside-{incarnation}/db.sqlite3 'SELECT * FROM readable WHERE idx >= {first}'\n\n\
         Write again what is still needed. Restart clients that cache or watch: the lost revisions are being reused.\n\
         Delete this file to clear the alert.\n"
        );
        match report_files::write(path, text).await {
            Ok(()) => self.end(Unavailable::LeaderChanged, Ended::Rebuild(why)),
            // Without a report, the rebuilt node would look healthy.
            Err(error) => self.halt(format!("{why}; the report could not be written: {error}")),
        }
    }
}
