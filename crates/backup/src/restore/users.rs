//! Gives a restored state the users and roles that its plan names.

use crate::contract::{Access, Plan, Users};
use crate::state::{Records, State};
use netsy_api::record::{AuthSettings, Migration};
use netsy_mvcc::auth::{ROOT, SETTINGS, auth_state};
use netsy_mvcc::system_records::RecordError;
use prost::Message;

pub(super) fn access(records: &Records) -> Result<Access, RecordError> {
    let auth = auth_state(records)?;
    let has_root = auth.user(ROOT).is_ok_and(|root| root.roles.iter().any(|role| role == ROOT));
    Ok(Access { is_enabled: auth.is_enabled(), revision: auth.revision(), has_root })
}

/// [`access`] must have accepted the records.
pub(super) fn apply(plan: &Plan, state: &mut State, mut later: Records) {
    // This record says whether the keys are complete, so it belongs to their point.
    let migration = state.records.remove_entry(Migration::RECORD.as_bytes());
    later.remove(Migration::RECORD.as_bytes());
    match plan.users {
        Users::LeftOut => state.records.clear(),
        Users::OfPoint => {}
        Users::Later => state.records = later,
    }
    state.records.extend(migration);

    if plan.is_auth_enabled
        && let Some(stored) = state.records.get_mut(SETTINGS.as_bytes())
        && let Ok(settings) = AuthSettings::decode(&stored[..])
        && !settings.enabled
    {
        *stored = AuthSettings { enabled: true, enabled_revision: settings.revision, ..settings }.encode_to_vec();
    }
}
