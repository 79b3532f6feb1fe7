//! Evaluates a [plan](netsy_api::plan), on the Primary.

use crate::effects::Effects;
use crate::error::Error;
use crate::request::{Evaluated, Outcome, TxnResult};
use crate::store::Store;
use bytes::Bytes;
use netsy_api::etcdserverpb::PutRequest;
use netsy_api::ids::{LeaseId, Term, UnixMillis};
use netsy_api::plan::plan_conflict::Reason;
use netsy_api::plan::{PlanConflict, PlannedWrite, WritePlanRequest};
use netsy_api::writer::Writer;
use prost::Message;

/// A valid request.
#[derive(Clone, Debug)]
pub struct Plan {
    pub request: WritePlanRequest,
    /// The largest encoded put that a client may send.
    pub put_bytes_max: usize,
}

impl Store {
    /// Appends one entry with the plan's writes, and also returns their conflicts. An error leaves the state unchanged.
    ///
    /// Each write that changes a key takes its own revision. No entry is appended if no write is accepted, as after any
    /// conflict without `skip_conflicts`.
    pub fn evaluate_plan(
        &mut self,
        writer: &Writer,
        term: Term,
        now: UnixMillis,
        plan: &Plan,
    ) -> Result<(Evaluated, Vec<PlanConflict>), Error> {
        let WritePlanRequest { writes, skip_conflicts } = &plan.request;
        let has_put = writes.iter().any(|write| !write.delete);
        self.check_alarms_for(has_put, !writes.is_empty())?;

        let mut accepted = Vec::with_capacity(writes.len());
        let mut conflicts = vec![];
        for (index, write) in (0..).zip(writes) {
            match self.conflict(write, plan.put_bytes_max) {
                Some(reason) => conflicts.push(PlanConflict { index, reason: reason.into() }),
                None => accepted.push(write),
            }
        }
        if !conflicts.is_empty() && !skip_conflicts {
            accepted.clear();
        }

        let bytes_max = self.config.entry_bytes_max;
        // The records of the plan and of the writer precede the writes.
        let mut effects = Effects::new(self, accepted.len() + 2, bytes_max).by(writer);
        if let Err(error) = run(&mut effects, &accepted) {
            effects.abort();
            return Err(error);
        }

        let evaluated = effects.commit(term, now, None).with_outcome(Outcome::Txn(TxnResult::default()));
        Ok((evaluated, conflicts))
    }

    fn conflict(&self, write: &PlannedWrite, put_bytes_max: usize) -> Option<Reason> {
        // Without the lease, which a client can attach to the largest value afterwards.
        let put = PutRequest { key: write.key.clone(), value: write.value.clone(), ..PutRequest::default() };
        if self.head_version(&write.key).map_or(0, |version| version.main.0) != write.mod_revision {
            Some(Reason::Changed)
        } else if write.lease != 0 && !self.lessor.contains(LeaseId(write.lease)) {
            Some(Reason::LeaseNotFound)
        } else {
            (put.encoded_len() > put_bytes_max).then_some(Reason::TooLarge)
        }
    }
}

fn run(effects: &mut Effects<'_>, writes: &[&PlannedWrite]) -> Result<(), Error> {
    if writes.is_empty() {
        return Ok(());
    }
    effects.begin_plan();
    for write in writes {
        // Copy the key and value, which are slices of a large receive buffer.
        let key = Bytes::copy_from_slice(&write.key);
        let value = Bytes::copy_from_slice(&write.value);
        if write.delete {
            effects.delete(key)?;
        } else {
            effects.put(key, value.clone(), value, LeaseId(write.lease), None)?;
        }
    }
    effects.check_quotas()
}
