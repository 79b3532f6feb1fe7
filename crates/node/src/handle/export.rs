//! A consistent view of the whole state, for copying it while writes and compactions continue.

use crate::apply::store::Generation;
use crate::error::NodeError;
use crate::handle::Node;
use crate::host::clock::{boot_millis, unix_millis};
use netsy_api::ids::{LeaseId, LogIndex, Position, Revision, Term};
use netsy_api::record::Migration;
use netsy_bucket::control::member::initial_cluster;
use netsy_bucket::control::provenance::Provenance;
use netsy_bucket::encryption::KeyObject;
use netsy_localdb::{KeyChange, RowMutation, ScanOptions};
use netsy_mvcc::auth::AuthState;
use netsy_mvcc::{LeaseInfo, Pin};
use std::io;
use std::sync::Arc;

/// Rows and bytes per read of the database. They fit in the CPU's cache.
const STEP_ROWS: usize = 1024;
const STEP_BYTES: usize = 256 << 10;

/// The state at one applied index. History that it needs is not deleted until it is dropped.
pub struct StateExport {
    /// The last entry that it includes.
    pub index: LogIndex,
    /// The node's term.
    pub term: Term,
    /// The store's revision.
    pub revision: Revision,
    /// -1 if nothing was compacted.
    pub compact_revision: Revision,
    /// In no particular order.
    pub leases: Vec<(LeaseId, LeaseInfo)>,
    /// Users and roles.
    pub auth: Arc<AuthState>,
    /// What a restore must know about the cluster.
    pub provenance: Provenance,
    migration: Option<Arc<Migration>>,
    node: Node,
    state: Generation,
    _pin: Pin,
}

/// Lets a scan fail with either its own error or its callback's.
struct ScanError(io::Error);

impl From<netsy_localdb::Error> for ScanError {
    fn from(error: netsy_localdb::Error) -> Self {
        Self(io::Error::other(error))
    }
}

impl Node {
    /// Pins the applied state.
    pub async fn export_state(&self) -> Result<StateExport, NodeError> {
        let provenance = self.provenance();
        let export = {
            let store = self.components.state.store.read();
            let now = boot_millis();
            StateExport {
                index: store.visible_index(),
                term: self.term(),
                revision: store.visible_revision(),
                compact_revision: store.compact_revision(),
                leases: store.leases().into_iter().filter_map(|id| Some((id, store.lease(id, now)?))).collect(),
                auth: store.auth().clone(),
                provenance,
                migration: store.records().migration.clone(),
                node: self.clone(),
                state: store.generation(),
                _pin: store.pin(store.compact_revision())?,
            }
        };
        // What is applied may still be on its way to the local database.
        self.components.local.wait_durable(export.index).await?;
        Ok(export)
    }

    fn provenance(&self) -> Provenance {
        let members = self.components.state.store.read().records().members.clone();
        let store = &self.components.registry.store;
        let data_key = store.keyring.current_object();
        Provenance {
            taken_at: unix_millis(),
            location: store.describe(),
            replication: store.newest().map(|manifest| manifest.replication()),
            wrapped_by: data_key.iter().flat_map(KeyObject::wrapped_by).map(str::to_owned).collect(),
            members: initial_cluster(members.values().map(|(_, record)| &record[..])),
        }
    }
}

impl StateExport {
    /// Visits the readable history in log order, without reading values. Blocks.
    pub fn for_each_key(&self, mut visit: impl FnMut(KeyChange<'_>) -> io::Result<()>) -> io::Result<()> {
        let options = ScanOptions { threads: 1, ..ScanOptions::default() };
        let scanned = self
            .node
            .components
            .local
            .readers
            .scan(options, |row| if self.includes(&row) { visit(row).map_err(ScanError) } else { Ok(()) });
        scanned.map_err(|ScanError(error)| error)?;
        self.check_not_replaced()
    }

    /// Visits the same changes with their values. Blocks, but holds no lock or connection while `visit` runs.
    pub fn for_each_value(&self, mut visit: impl FnMut(KeyChange<'_>) -> io::Result<()>) -> io::Result<()> {
        let mut after = Position(0);
        loop {
            let rows = self
                .node
                .components
                .local
                .readers
                .batch_after(after, STEP_ROWS, STEP_BYTES)
                .map_err(io::Error::other)?;
            let mut is_past_end = false;
            for row in rows.iter() {
                is_past_end = row.index > self.index;
                if self.includes(&row) {
                    visit(row)?;
                }
            }

            match rows.end() {
                Some(end) if !is_past_end => after = end,
                _ => return self.check_not_replaced(),
            }
        }
    }

    /// Independent of how far physical compaction has come. A tombstone at the compaction revision stays readable.
    fn includes(&self, row: &KeyChange<'_>) -> bool {
        match row.what {
            _ if row.index > self.index => false,
            RowMutation::Other(_) => false,
            _ if row.revision >= self.compact_revision => true,
            _ => self.is_live_at(row, self.compact_revision),
        }
    }

    fn check_not_replaced(&self) -> io::Result<()> {
        if self.node.components.state.store.is_replaced(self.state) {
            return Err(io::Error::other("this node restored its database from the bucket meanwhile: try again"));
        }
        Ok(())
    }
}

impl StateExport {
    pub fn migration(&self) -> Option<&Arc<Migration>> {
        self.migration.as_ref()
    }

    /// Takes in the history that was applied since, without moving the compaction revision.
    pub async fn extend(&mut self) -> Result<(), NodeError> {
        let newer = self.node.export_state().await?;
        self.index = newer.index;
        self.revision = newer.revision;
        Ok(())
    }

    /// Whether `change` holds the value that its key had at `revision`.
    pub fn is_live_at(&self, change: &KeyChange<'_>, revision: Revision) -> bool {
        let RowMutation::Put { key, .. } = change.what else { return false };
        self.node.components.state.store.read().is_live_at(key, change.position, revision)
    }
}
