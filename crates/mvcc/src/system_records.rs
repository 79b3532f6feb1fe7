//! The state that [system records](netsy_api::log::Record) hold.

use crate::auth::{AuthChange, AuthError, AuthState, Caller};
use crate::effects::Effects;
use crate::request::{Evaluated, Outcome, TxnResult};
use crate::store::Store;
use bytes::Bytes;
use netsy_api::ids::{Position, Term, UnixMillis};
use netsy_api::log::Record;
use netsy_api::record::Migration;
use netsy_api::record::migration::State;
use netsy_api::writer::Writer;
use prost::Message;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The row and the value of each member's record, by its name. Only the node decodes the values.
pub type MemberRecords = BTreeMap<Bytes, (Position, Bytes)>;

/// An immutable snapshot at one point of the log. Auth and migration both decide whether data may be served, so they are
/// published together.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct SystemRecords {
    pub auth: Arc<AuthState>,
    /// The migration from a running etcd, if one was ever started.
    pub migration: Option<Arc<Migration>>,
    migration_row: Option<Position>,
    pub members: Arc<MemberRecords>,
}

/// Why a record cannot be applied.
#[derive(Debug, PartialEq, thiserror::Error)]
pub enum RecordError {
    #[error("a system record cannot be decoded: {0}")]
    Decode(#[from] prost::DecodeError),
    #[error("a system record of an unknown kind")]
    UnknownKind,
    #[error("the auth settings cannot be deleted")]
    SettingsDeleted,
    #[error("a permission record does not have exactly one permission")]
    PermissionCount,
    #[error("a permission record for a role that is missing or has inline permissions")]
    PermissionWithoutRole,
}

impl SystemRecords {
    /// Whether no client has created a record. Every cluster has members.
    pub(crate) fn is_unused(&self) -> bool {
        *self.auth == AuthState::default() && self.migration.is_none()
    }

    /// Applies the record in `row`, and returns the row that it replaces. An error leaves the state untouched.
    ///
    /// A writer and the start of a plan are skipped: they describe the log, so no restored cluster inherits them.
    pub fn apply(&mut self, record: Record<'_>, row: Position) -> Result<Option<Position>, RecordError> {
        if record.name == Writer::RECORD || record == Record::PLAN {
            return Ok(None);
        }
        if record.name.starts_with(Record::MEMBER_PREFIX.as_bytes()) {
            let members = Arc::make_mut(&mut self.members);
            let replaced = match record.value {
                [] => members.remove(record.name),
                value => members.insert(Bytes::copy_from_slice(record.name), (row, Bytes::copy_from_slice(value))),
            };
            return Ok(replaced.map(|(row, _)| row));
        }
        if record.name != Migration::RECORD.as_bytes() {
            return Arc::make_mut(&mut self.auth).apply_record(record, row);
        }
        self.migration = decode(record.value)?.map(Arc::new);
        Ok(std::mem::replace(&mut self.migration_row, self.migration.is_some().then_some(row)))
    }
}

/// An empty value deletes the record.
pub(crate) fn decode<M: Message + Default>(value: &[u8]) -> Result<Option<M>, RecordError> {
    Ok((!value.is_empty()).then(|| M::decode(value)).transpose()?)
}

impl Store {
    /// The records that readers see.
    pub fn records(&self) -> &Arc<SystemRecords> {
        &self.visible_records
    }

    /// The member list after the last entry, which may not be committed yet.
    pub fn head_members(&self) -> &MemberRecords {
        &self.head_records.members
    }

    /// Whether etcd orders the writes at the head.
    pub fn is_migrating(&self) -> bool {
        self.head_records.migration.as_ref().is_some_and(|migration| migration.is_pending())
    }

    /// While this holds, the first remaining row of a key may be a later version or a tombstone.
    pub(crate) fn is_copying(&self) -> bool {
        self.head_records.migration.as_ref().is_some_and(|migration| migration.state() == State::Copying)
    }

    /// Like [`evaluate`](Self::evaluate), for an auth change. Its outcome is that of an empty transaction.
    pub fn evaluate_auth(
        &mut self,
        term: Term,
        now: UnixMillis,
        caller: &Caller,
        change: &AuthChange,
    ) -> Result<Evaluated, AuthError> {
        self.head_records.auth.require_root(caller)?;
        let records = self.head_records.auth.records_for(change)?;
        let mut effects = Effects::new(self, records.len(), usize::MAX);
        if records.iter().any(|(name, value)| effects.record(Record { name: name.as_bytes(), value }).is_err()) {
            effects.abort();
            return Err(AuthError::InvalidManagement);
        }
        Ok(effects.commit(term, now, None).with_outcome(Outcome::Txn(TxnResult::default())))
    }
}
