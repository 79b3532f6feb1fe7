//! Builds the system records that store a change to a user or a role.
//!
//! Each grant is a record. Imports and feature level 2 store grants inline, inside the user's or role's record. The next
//! change of that user or role converts them.

use super::state::{ROLE_PREFIX, SETTINGS, USER_PREFIX};
use super::{AuthState, Role, grant_name};
use crate::system_records::{RecordError, SystemRecords};
use netsy_api::authpb::Permission;
use netsy_api::ids::Position;
use netsy_api::log::Record;
use netsy_api::record::{self, User};
use prost::Message;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Names and values of the records to write.
pub(crate) type Records = Vec<(String, Vec<u8>)>;

/// The records of the users, the roles and the settings among live `records`, in an order in which they can be loaded.
/// Fails if any of the records is invalid.
pub fn auth_records(records: &BTreeMap<Vec<u8>, Vec<u8>>) -> Result<impl Iterator<Item = Record<'_>>, RecordError> {
    auth_state(records)?;
    Ok(records.iter().map(|(name, value)| Record { name, value }).filter(|record| is_auth_record(record.name)))
}

/// The users, roles and settings that live `records` describe. Fails if any of the records is invalid.
pub fn auth_state(records: &BTreeMap<Vec<u8>, Vec<u8>>) -> Result<Arc<AuthState>, RecordError> {
    // In the order of their names, roles precede their permissions.
    let mut loaded = SystemRecords::default();
    for (name, value) in records {
        loaded.apply(Record { name, value }, Position(0))?;
    }
    Ok(loaded.auth)
}

fn is_auth_record(name: &[u8]) -> bool {
    let prefixes = [USER_PREFIX, ROLE_PREFIX, grant_name::USER_ROLE_PREFIX, grant_name::PERMISSION_PREFIX];
    name == SETTINGS.as_bytes() || prefixes.iter().any(|prefix| name.starts_with(prefix.as_bytes()))
}

impl AuthState {
    /// The records that set the user `name` to `new`, or delete it.
    pub(super) fn user_records(&self, name: &str, new: Option<&User>) -> Records {
        let own_record = |user: Option<&User>| (format!("{USER_PREFIX}{name}"), encode(user));
        let has_grant_records = self.recorded_roles(name).next().is_some();

        let old = self.user(name).ok();
        let recorded = match old {
            Some(user) if has_grant_records => &user.roles[..],
            _ => &[],
        };
        let wanted = new.map_or(&[][..], |user| &user.roles);
        let grants = |roles: &[String], except: &[String], value: &[u8]| -> Records {
            let roles = roles.iter().filter(|role| except.binary_search(role).is_err());
            roles.map(|role| (grant_name::user_role(name, role), value.to_vec())).collect()
        };

        let mut records = grants(recorded, wanted, &[]);
        let stored = if has_grant_records { old.map(without_roles) } else { old.cloned() };
        let to_store = new.map(without_roles);
        if to_store != stored {
            records.push(own_record(to_store.as_ref()));
        }
        records.extend(grants(wanted, recorded, grant_name::USER_ROLE_VALUE));
        records
    }
}

impl Role {
    /// The records that remove the permissions with the ascending numbers `removed`, and then add `added`. `revision` is the
    /// auth revision of the change.
    pub(super) fn change_records(
        &self,
        name: &str,
        removed: &[u64],
        added: Option<&Permission>,
        revision: u64,
    ) -> Records {
        let create_revision = self.create_revision;
        let grant = |number, permission: &Permission| {
            let value = record::Role { create_revision: revision, permissions: vec![permission.clone()] };
            (grant_name::permission(name, number), value.encode_to_vec())
        };

        // Each permission has its own record here, and an empty value deletes that record.
        if !self.has_inline_permissions() {
            let next_number = self.recorded_numbers().next_back().map_or(0, |last| last.saturating_add(1));
            let removed = removed.iter().map(|&number| (grant_name::permission(name, number), vec![]));
            return removed.chain(added.map(|permission| grant(next_number, permission))).collect();
        }

        let kept = self.numbered().filter(|(number, _)| removed.binary_search(number).is_err());
        let mut permissions: Vec<_> = kept.map(|(_, permission)| permission.clone()).collect();
        if let Some(added) = added {
            permissions.insert(permissions.partition_point(|other| other.key <= added.key), added.clone());
        }

        // The role's own record has inline grants, which are converted.
        let role_without_grants = role_record(name, Some(&record::Role { create_revision, permissions: vec![] }));
        let grants = (0..).zip(&permissions).map(|(number, permission)| grant(number, permission));
        std::iter::once(role_without_grants).chain(grants).collect()
    }

    /// The records that delete the role. Its own comes last: rows are deleted in this order, and a permission without its
    /// role cannot be loaded.
    pub(super) fn deletion_records(&self, name: &str) -> Records {
        let grants = self.recorded_numbers().map(|number| (grant_name::permission(name, number), vec![]));
        grants.chain([role_record(name, None)]).collect()
    }
}

pub(super) fn role_record(name: &str, role: Option<&record::Role>) -> (String, Vec<u8>) {
    (format!("{ROLE_PREFIX}{name}"), encode(role))
}

fn encode(message: Option<&impl Message>) -> Vec<u8> {
    message.map(Message::encode_to_vec).unwrap_or_default()
}

fn without_roles(user: &User) -> User {
    let User { password_hash, no_password, roles: _, password_revision } = user;
    User {
        password_hash: password_hash.clone(),
        no_password: *no_password,
        roles: vec![],
        password_revision: *password_revision,
    }
}
