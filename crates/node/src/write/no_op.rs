//! No-op entries. As in Raft, a no-op in the Primary's own term commits the entries before it (R17). The Primary also
//! needs an entry of its term before it can delegate elections to the voters (R15).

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

        // The upload backlog is as old as its first entry, which an earlier Primary may have left behind.
        let first_to_upload = self.local.uploaded().last_index.next();
        let backlog = self.local.readers.entries_from(first_to_upload, 1).unwrap_or_default();
        let oldest_time = backlog.first().map_or(entry.time, |(_, oldest)| oldest.time);
        primary.uploads.set_oldest(oldest_time);
        primary.uploads.push(&positioned);

        self.store(vec![entry], no_op.seq).await
    }
}
