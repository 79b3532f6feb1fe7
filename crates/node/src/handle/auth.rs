//! Reading and changing users and roles.

use crate::apply::records::{MARGIN_MS, STALENESS_MS_MAX};
use crate::cluster::peers::token_keys::TokenKeys;
use crate::error::NodeError;
use crate::handle::Node;
use crate::host::clock::boot_millis;
use crate::read::budget::Reservation;
use crate::write::proposal::{Change, Proposal, Written};
use async_trait::async_trait;
use netsy_api::ids::{LogIndex, Position};
use netsy_api::log::{Entry, Mutation, Row};
use netsy_bucket::control::manifest::SnapshotManifest;
use netsy_bucket::format::{ChunkInfo, LogPoint};
use netsy_bucket::snapshot::restore::{RestoreError, RestoreSink, SinkError, restore};
use netsy_mvcc::auth::{AuthChange, AuthError, AuthState, Caller};
use netsy_mvcc::system_records::SystemRecords;
use std::sync::Arc;
use std::time::Duration;

impl Node {
    /// The applied system records. [`auth_generation`](Self::auth_generation) changes after they do.
    pub fn system_records(&self) -> Arc<SystemRecords> {
        self.components.state.store.records().all()
    }

    /// The public keys that verify simple tokens.
    pub fn token_keys(&self) -> &TokenKeys {
        &self.components.token_keys
    }

    /// The applied auth state, which may be arbitrarily stale.
    pub fn auth(&self) -> Arc<AuthState> {
        self.components.state.store.records().auth()
    }

    /// Whether [`auth`](Self::auth) is enabled; cheaper than fetching it.
    pub fn is_auth_enabled(&self) -> bool {
        self.components.state.store.records().is_auth_enabled()
    }

    /// A number that changes after [`auth`](Self::auth) does.
    pub fn auth_generation(&self) -> u64 {
        self.components.state.store.records().generation()
    }

    /// An auth state that includes every change acknowledged before this call, if that is known without waiting.
    pub fn auth_if_current(&self) -> Option<Arc<AuthState>> {
        self.components.state.store.records().is_current().then(|| self.auth())
    }

    /// Obtains a read index, and returns an auth state that includes every change acknowledged before this call.
    pub async fn confirm_auth(&self) -> Result<Arc<AuthState>, NodeError> {
        let began = boot_millis();
        self.read_index().await?;
        self.components.state.store.records().confirmed(began);
        Ok(self.auth())
    }

    /// Whether this node has applied nothing, so that its auth state says nothing about the cluster.
    pub fn is_blank(&self) -> bool {
        self.components.state.applied_index() == LogIndex(0)
    }

    /// The auth state that a restore would produce. Reads the newest snapshot and the whole log after it.
    pub async fn auth_in_bucket(&self) -> Result<Arc<AuthState>, RestoreError> {
        let mut sink = RecordSink(SystemRecords::default());
        restore(&self.components.object_log, &mut sink).await?;
        Ok(sink.0.auth)
    }

    /// Proposes an auth change, and returns once it is in force on every node. The inner error is a refusal.
    pub async fn change_auth(
        &self,
        caller: Caller,
        change: AuthChange,
    ) -> Result<Result<Written, AuthError>, NodeError> {
        let outcome = self
            .components
            .proposer
            .propose(Proposal::new(caller, Change::Auth(Box::new(change))), &mut Reservation::default())
            .await?;
        // Also if nothing changed: the caller may be retrying a change that was committed a moment ago.
        tokio::time::sleep(Duration::from_millis(STALENESS_MS_MAX + MARGIN_MS)).await;
        Ok(outcome.permitted())
    }
}

struct RecordSink(SystemRecords);

impl RecordSink {
    fn add<'a>(&mut self, mutations: impl Iterator<Item = &'a Mutation>) -> Result<(), SinkError> {
        let mut records = mutations.filter_map(Mutation::as_record);
        let applied = records.try_for_each(|record| self.0.apply(record, Position(0)).map(drop));
        applied.map_err(|error| SinkError(error.to_string()))
    }
}

#[async_trait]
impl RestoreSink for RecordSink {
    async fn begin(&mut self, _: Option<&SnapshotManifest>, _: u64) -> Result<(), SinkError> {
        self.0 = SystemRecords::default();
        Ok(())
    }

    async fn rows(&mut self, rows: Vec<Row>) -> Result<(), SinkError> {
        self.add(rows.iter().map(|row| &row.mutation))
    }

    async fn entries(&mut self, entries: &[Arc<Entry>], _: &[ChunkInfo], _: &LogPoint) -> Result<(), SinkError> {
        self.add(entries.iter().flat_map(|entry| &entry.mutations))
    }
}
