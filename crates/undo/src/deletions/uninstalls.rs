//! Finds the write with which `helm uninstall` has marked an encrypted record. Helm updates the current record, deletes
//! the release's objects at once, and then deletes all records. An upgrade deletes objects before its updates instead.

use super::BURST_GAP_MS;
use super::facts::Uid;
use super::loss::Loss;
use crate::kubernetes::Layout;
use crate::kubernetes::helm::Release;
use netsy_backup::Moment;
use std::collections::HashMap;

/// Twice the default of Helm's `--timeout`.
const UNINSTALL_MS_MAX: i64 = 10 * 60 * 1000;

struct Update {
    at: Moment,
    /// One of the release's objects was deleted right after it.
    is_mark: bool,
}

#[derive(Default)]
pub(super) struct HiddenUninstalls {
    /// For each release, the last write of any of its encrypted records, unless that created the record.
    updates: HashMap<Uid, Update>,
}

impl HiddenUninstalls {
    /// Takes the put of an encrypted value.
    pub(super) fn add_put(&mut self, layout: &Layout, key: &[u8], at: Moment, is_update: bool) {
        let Some(release) = release_of_record(layout, key) else { return };
        if is_update {
            self.updates.insert(release, Update { at, is_mark: false });
        } else {
            self.updates.remove(&release);
        }
    }

    /// Takes a loss without a cause. If it is that of an uninstalled release's record, it began with the mark.
    pub(super) fn add_root(&mut self, layout: &Layout, loss: &mut Loss) {
        let installer = if loss.facts.is_installed { loss.facts.parent } else { None };
        if let Some(update) = installer.and_then(|release| self.updates.get_mut(&release)) {
            update.is_mark |= loss.began.time.0 - update.at.time.0 <= BURST_GAP_MS;
        }

        let Some(update) = release_of_record(layout, &loss.key).and_then(|release| self.updates.get(&release)) else {
            return;
        };
        if update.is_mark && loss.began.time.0 - update.at.time.0 <= UNINSTALL_MS_MAX {
            loss.began = update.at;
            loss.intact = None;
            loss.is_inferred = true;
        }
    }
}

fn release_of_record(layout: &Layout, key: &[u8]) -> Option<Uid> {
    Uid::of_release(&Release::of_record(layout.path(key)?)?)
}
