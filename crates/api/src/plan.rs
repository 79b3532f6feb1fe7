//! Plans: many guarded writes that commit as one entry, in which each key change has a revision of its own.
//!
//! Such an entry starts with [`Record::PLAN`], and has the revision of its last key change.

pub use crate::generated::netsy::plan::*;
use crate::ids::Revision;
use crate::log::{Entry, Mutation, Record};

/// The most writes in one request.
pub const WRITES_MAX: usize = 100_000;
/// The largest encoded request, in bytes. A replica must be able to forward it in one peer message.
pub const BYTES_MAX: usize = 64 << 20;

/// etcd's cost of a put, in addition to its key and value.
pub const PUT_OVERHEAD_BYTES: u64 = 256;

/// What a put whose key and value have `payload` bytes costs of the database's quota.
pub fn put_quota_bytes(payload: usize) -> u64 {
    /// The local database's page size. A row larger than half a page does not share one.
    const PAGE_BYTES: u64 = 4096;

    let bytes = payload as u64 + PUT_OVERHEAD_BYTES;
    if bytes > PAGE_BYTES / 2 { bytes.next_multiple_of(PAGE_BYTES) } else { bytes }
}

impl Record<'_> {
    /// Deletes a record that never exists, like [`Record::NO_OP`].
    pub const PLAN: Record<'static> = Record { name: b"plan", value: b"" };
}

impl Entry {
    pub fn is_plan(&self) -> bool {
        self.mutations.first().and_then(Mutation::as_record) == Some(Record::PLAN)
    }

    /// How many revisions its key changes take.
    pub fn revisions_taken(&self) -> i64 {
        let mut changes = self.mutations.iter().filter(|mutation| mutation.is_key_change());
        if self.is_plan() { changes.count() as i64 } else { i64::from(changes.next().is_some()) }
    }

    /// The store's revision before this entry.
    pub fn revision_before(&self) -> Revision {
        self.bumped_from().unwrap_or_else(|| Revision(self.revision.0.saturating_sub(self.revisions_taken())))
    }

    /// Whether `revision` has some of a plan's changes, but not all.
    pub fn is_cut_by(&self, revision: Revision) -> bool {
        revision < self.revision && self.is_plan() && revision > self.revision_before()
    }

    /// Each mutation with the revision and the sub revision of its row. What precedes a plan's first key change has that
    /// change's revision.
    pub fn numbered(&self) -> impl Iterator<Item = (Revision, u32, &Mutation)> {
        let is_plan = self.is_plan();
        let later_changes = if is_plan { (self.revisions_taken() - 1).max(0) } else { 0 };
        let mut revision = Revision(self.revision.0.saturating_sub(later_changes));
        let mut changes = 0;
        self.mutations.iter().map(move |mutation| {
            if !mutation.is_key_change() {
                return (revision, 0, mutation);
            }
            if is_plan && changes > 0 {
                revision = revision.next();
            }
            changes += 1;
            (revision, if is_plan { 0 } else { changes - 1 }, mutation)
        })
    }
}
