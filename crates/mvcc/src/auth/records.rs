//! Builds the system records that store a change to a user or a role.

use super::state::{ROLE_PREFIX, SETTINGS, USER_PREFIX};
use super::{AuthState, Role, grant_name};
use crate::system_records::{RecordError, SystemRecords};
use netsy_api::authpb::Permission;
use netsy_api::ids::Position;
use netsy_api::log::Record;
use netsy_api::record::{self, User};
use prost::Message;
use std::collections::BTreeMap;

/// Names and values of the records to write.
pub(crate) type Records = Vec<(String, Vec<u8>)>;

/// How grants are stored. A user or role that has grant records keeps that format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecordFormat {
    /// Inside the user's or role's record, which every change writes again. Feature level 2.
    Inline,
    /// In a record each. A user or role with inline grants is converted by its next change. Feature level 3.
    PerGrant,
}

/// Converts live records, by name, to [`RecordFormat::Inline`], which a cluster at feature level 2 can read.
pub fn inline_grants(records: &BTreeMap<Vec<u8>, Vec<u8>>) -> Result<BTreeMap<Vec<u8>, Vec<u8>>, RecordError> {
    let mut all = SystemRecords::default();
    // In the order of their names, roles precede their permissions.
    for (name, value) in records {
        all.apply(Record { name, value }, Position(0))?;
    }
    let state = all.auth;
    let settings = records.get(SETTINGS.as_bytes()).map(|value| (SETTINGS.to_owned(), value.clone()));
    let users = state.users.iter().map(|(name, user)| (format!("{USER_PREFIX}{name}"), user.encode_to_vec()));
    let roles = state.roles.iter().map(|(name, role)| role_record(name, Some(&role.record)));
    Ok(settings.into_iter().chain(users).chain(roles).map(|(name, value)| (name.into_bytes(), value)).collect())
}

impl AuthState {
    /// The records that set the user `name` to `new`, or delete it.
    pub(super) fn user_records(&self, name: &str, new: Option<&User>, format: RecordFormat) -> Records {
        let own_record = |user: Option<&User>| (format!("{USER_PREFIX}{name}"), encode(user));
        let has_grant_records = self.recorded_roles(name).next().is_some();
        if format == RecordFormat::Inline && !has_grant_records {
            return vec![own_record(new)];
        }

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
    /// The records that remove the permissions at the ascending offsets `removed`, and then add `added`. `revision` is the
    /// auth revision of the change.
    pub(super) fn change_records(
        &self,
        name: &str,
        removed: &[usize],
        added: Option<&Permission>,
        revision: u64,
        format: RecordFormat,
    ) -> Records {
        let create_revision = self.record.create_revision;
        let grant = |number, permission: &Permission| {
            let value = record::Role { create_revision: revision, permissions: vec![permission.clone()] };
            (grant_name::permission(name, number), value.encode_to_vec())
        };

        if !self.numbers.is_empty() || (format == RecordFormat::PerGrant && self.permissions().is_empty()) {
            let next = self.numbers.iter().max().map_or(0, |last| last.saturating_add(1));
            let removed = removed.iter().filter_map(|&at| self.numbers.get(at));
            let removed = removed.map(|&number| (grant_name::permission(name, number), vec![]));
            return removed.chain(added.map(|permission| grant(next, permission))).collect();
        }

        let kept = self.permissions().iter().enumerate().filter(|(at, _)| removed.binary_search(at).is_err());
        let mut permissions: Vec<_> = kept.map(|(_, permission)| permission.clone()).collect();
        if let Some(added) = added {
            permissions.insert(permissions.partition_point(|other| other.key <= added.key), added.clone());
        }

        match format {
            RecordFormat::Inline => vec![role_record(name, Some(&record::Role { create_revision, permissions }))],
            RecordFormat::PerGrant => {
                let own = role_record(name, Some(&record::Role { create_revision, permissions: vec![] }));
                let grants = (0..).zip(&permissions).map(|(number, permission)| grant(number, permission));
                std::iter::once(own).chain(grants).collect()
            }
        }
    }

    /// The records that delete the role. Its own comes last: rows are deleted in this order, and a permission without its
    /// role cannot be loaded.
    pub(super) fn deletion_records(&self, name: &str) -> Records {
        let grants = self.numbers.iter().map(|&number| (grant_name::permission(name, number), vec![]));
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
