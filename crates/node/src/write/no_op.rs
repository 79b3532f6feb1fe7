//! Entries that change nothing. One in a Primary's own term commits those before it (R17), and lets it delegate (R15).

use crate::host::clock::unix_millis;
use crate::host::observation::Observation;
use crate::write::primary::Primary;
use crate::write::worker::{LogWorker, NotStored};
use netsy_api::log::{Entry, Record};
use netsy_protocol::delegation::NoOp;
use netsy_runtime::simulation::observe;
use std::sync::Arc;

impl LogWorker {
    /// Stores the first entry of a term that the voters elected, as a replica would: the state is not at the log's end
    /// yet, so nothing can be evaluated.
    pub(super) async fn store_no_op(&mut self, no_op: NoOp, primary: &Primary) -> Result<(), NotStored> {
        let end = self.db.end();
        let NoOp { index, term, .. } = no_op;
        let mutations = vec![Record::NO_OP.into()];
        let entry = Arc::new(Entry { index, term, time: unix_millis(), revision: end.revision, mutations });
        let positioned = [(end.position.next(), entry.clone())];
        observe(|| Observation::Created(positioned.to_vec()));
        // Replicate in parallel with the local sync.
        primary.window.push(&positioned);
        let backlog = self.local.readers.entries_from(self.local.uploaded().last_index.next(), 1).unwrap_or_default();
        primary.uploads.set_oldest(backlog.first().map_or(entry.time, |(_, oldest)| oldest.time));
        primary.uploads.push(&positioned);
        self.store(vec![entry], no_op.seq).await
    }
}
