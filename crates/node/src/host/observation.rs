//! What a node reports to a simulator, which checks invariants that no client can see.

use netsy_api::ids::{LogIndex, Position, Revision, Term};
use netsy_api::log::Entry;
use netsy_localdb::TermRun;
use std::sync::Arc;

/// Passed to [`netsy_runtime::simulation::observe`].
pub enum Observation {
    /// The node starts to lead, with the log that `runs` and `end` describe.
    Leads { term: Term, runs: Vec<TermRun>, end: LogIndex },
    /// The Primary appended these entries.
    Created(Vec<(Position, Arc<Entry>)>),
    /// The Primary applied its entries through this index.
    Published(LogIndex),
    /// A replica applied these entries.
    Applied(Vec<Arc<Entry>>),
    /// The engine takes the log for durable through `reported`, and the database ends at `stored`.
    Durable { reported: LogIndex, stored: LogIndex },
    /// The database marks its entries through `applied` as applied, and ends at `stored`.
    Marked { applied: LogIndex, stored: LogIndex },
    /// The Primary of `term` sent entries with this commit index.
    Sent { term: Term, commit: LogIndex },
    /// The database lacks rows of entries through this index.
    Trimmed(LogIndex),
    /// The node requested a cluster-wide compaction at this revision.
    CompactionRequested(Revision),
    /// The node refuses watches below this revision.
    WatchFloor(Revision),
}
