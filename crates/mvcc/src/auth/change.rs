//! Evaluates changes to users and roles into system records.

use super::records::{Records, role_record};
use super::state::SETTINGS;
use super::{AuthError, AuthState, ROOT};
use bytes::Bytes;
use netsy_api::authpb::Permission;
use netsy_api::record::{AuthSettings, Role, User};
use prost::Message;

/// A change to the auth state. Passwords are already hashed.
#[derive(Clone, PartialEq)]
pub enum AuthChange {
    Enable,
    Disable,
    /// Without a hash, the user can only authenticate by certificate.
    AddUser {
        name: String,
        password_hash: Option<String>,
    },
    DeleteUser {
        name: String,
    },
    SetPassword {
        name: String,
        password_hash: String,
    },
    GrantRole {
        user: String,
        role: String,
    },
    RevokeRole {
        user: String,
        role: String,
    },
    AddRole {
        name: String,
    },
    DeleteRole {
        name: String,
    },
    /// Replaces a permission for the same range.
    GrantPermission {
        role: String,
        permission: Permission,
    },
    RevokePermission {
        role: String,
        key: Bytes,
        range_end: Bytes,
    },
}

impl AuthState {
    /// Validates `change` and returns the system records that carry it out, without applying them. A record with an
    /// empty value is a deletion. Every change advances the auth revision, except `Enable` and those that return no
    /// records.
    pub(crate) fn records_for(&self, change: &AuthChange) -> Result<Records, AuthError> {
        let revision = self.revision() + 1;
        let mut settings = AuthSettings { revision, ..self.settings.clone() };
        let protect_root = |is_root: bool| ensure(!(is_root && self.is_enabled()), AuthError::InvalidManagement);
        let set_user = |name: &str, user: &User| self.user_records(name, Some(user));

        let mut records = match change {
            AuthChange::Enable if self.is_enabled() => return Ok(vec![]),
            AuthChange::Disable if !self.is_enabled() => return Ok(vec![]),
            AuthChange::Enable => {
                let root = self.user(ROOT).map_err(|_| AuthError::RootUserMissing)?;
                ensure(root.roles.iter().any(|role| role == ROOT), AuthError::RootRoleMissing)?;
                let revision = self.revision();
                settings =
                    AuthSettings { enabled: true, revision, enabled_revision: revision, ..AuthSettings::default() };
                vec![]
            }
            AuthChange::Disable => {
                settings = AuthSettings { revision, ..AuthSettings::default() };
                vec![]
            }
            AuthChange::AddUser { name, password_hash } => {
                ensure(!name.is_empty(), AuthError::UserEmpty)?;
                ensure(self.user(name).is_err(), AuthError::UserExists)?;
                let user = User {
                    password_hash: password_hash.clone().unwrap_or_default(),
                    no_password: password_hash.is_none(),
                    roles: vec![],
                    password_revision: revision,
                };
                set_user(name, &user)
            }
            AuthChange::DeleteUser { name } => {
                protect_root(name == ROOT)?;
                self.user(name)?;
                self.user_records(name, None)
            }
            AuthChange::SetPassword { name, password_hash } => {
                let user = self.user(name)?.clone();
                let password_hash = if user.no_password { String::new() } else { password_hash.clone() };
                set_user(name, &User { password_hash, password_revision: revision, ..user })
            }
            AuthChange::GrantRole { user: name, role } => {
                let mut user = self.user(name)?.clone();
                if role != ROOT {
                    self.role(role)?;
                }
                let Err(at) = user.roles.binary_search(role) else { return Ok(vec![]) };
                user.roles.insert(at, role.clone());
                set_user(name, &user)
            }
            AuthChange::RevokeRole { user: name, role } => {
                protect_root(name == ROOT && role == ROOT)?;
                set_user(name, &without_role(self.user(name)?, role).ok_or(AuthError::RoleNotGranted)?)
            }
            AuthChange::AddRole { name } => {
                ensure(!name.is_empty(), AuthError::RoleEmpty)?;
                ensure(self.role(name).is_err(), AuthError::RoleExists)?;
                vec![role_record(name, Some(&Role { create_revision: revision, permissions: vec![] }))]
            }
            AuthChange::DeleteRole { name } => {
                protect_root(name == ROOT)?;
                let role = self.role(name)?;
                let holders =
                    self.users.iter().filter_map(|(user, old)| Some(set_user(user, &without_role(old, name)?)));
                holders.flatten().chain(role.deletion_records(name)).collect()
            }
            AuthChange::GrantPermission { role: name, permission } => {
                let Permission { key, range_end, .. } = permission;
                let has_keys = matches!(range_end[..], [] | [0]) || key < range_end;
                ensure(!key.is_empty() && has_keys, AuthError::InvalidManagement)?;
                let role = self.role(name)?;
                let replaced: Vec<_> = role.numbers_of(key, range_end).collect();
                role.change_records(name, &replaced, Some(permission), revision)
            }
            AuthChange::RevokePermission { role: name, key, range_end } => {
                let role = self.role(name)?;
                let number = role.numbers_of(key, range_end).next().ok_or(AuthError::PermissionNotGranted)?;
                role.change_records(name, &[number], None, revision)
            }
        };

        records.push((SETTINGS.to_owned(), settings.encode_to_vec()));
        Ok(records)
    }
}

fn ensure(condition: bool, error: AuthError) -> Result<(), AuthError> {
    if condition { Ok(()) } else { Err(error) }
}

/// `None` if the user does not have the role.
fn without_role(user: &User, role: &String) -> Option<User> {
    let at = user.roles.binary_search(role).ok()?;
    let mut user = user.clone();
    user.roles.remove(at);
    Some(user)
}
