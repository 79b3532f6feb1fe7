//! The auth state, and how system records change it.

use super::held_roles::HeldRoles;
use super::{AuthError, Role, grant_name};
use crate::system_records::{RecordError, decode};
use bytes::Bytes;
use netsy_api::ids::Position;
use netsy_api::log::{Mutation, Record};
use netsy_api::record::{self, AuthSettings, User};
use rpds::RedBlackTreeMapSync;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

/// The name of the record with the auth settings.
pub const SETTINGS: &str = "auth";
/// Precedes a user's name in the name of its record.
pub const USER_PREFIX: &str = "user/";
/// Precedes a role's name in the name of its record.
pub const ROLE_PREFIX: &str = "role/";

/// All users and roles at one point of the log. A clone shares them, so that a change does not copy the others.
#[derive(Clone, PartialEq)]
pub struct AuthState {
    pub(super) settings: AuthSettings,
    pub(super) users: RedBlackTreeMapSync<Arc<str>, Arc<User>>,
    pub(super) roles: RedBlackTreeMapSync<Arc<str>, Arc<Role>>,
    /// The row of each live record.
    rows: RedBlackTreeMapSync<Bytes, Position>,
    pub(super) held_roles: HeldRoles,
}

impl Default for AuthState {
    fn default() -> Self {
        let settings = AuthSettings { revision: 1, ..AuthSettings::default() };
        Self {
            settings,
            users: Default::default(),
            roles: Default::default(),
            rows: Default::default(),
            held_roles: HeldRoles::default(),
        }
    }
}

/// Leaves out password hashes and the token key.
impl fmt::Debug for AuthState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AuthState")
            .field("enabled", &self.is_enabled())
            .field("revision", &self.revision())
            .field("users", &Vec::from_iter(self.user_names()))
            .field("roles", &Vec::from_iter(self.role_names()))
            .finish_non_exhaustive()
    }
}

impl AuthState {
    /// Whether requests need a user.
    pub fn is_enabled(&self) -> bool {
        self.settings.enabled
    }

    /// etcd's auth revision: 1 at first, and one more with each change except enabling.
    pub fn revision(&self) -> u64 {
        self.settings.revision
    }

    /// Fails with [`AuthError::UserNotFound`].
    pub fn user(&self, name: &str) -> Result<&User, AuthError> {
        self.users.get(name).map(Arc::as_ref).ok_or(AuthError::UserNotFound)
    }

    /// Fails with [`AuthError::RoleNotFound`].
    pub fn role(&self, name: &str) -> Result<&Role, AuthError> {
        self.roles.get(name).map(Arc::as_ref).ok_or(AuthError::RoleNotFound)
    }

    /// In order.
    pub fn user_names(&self) -> impl Iterator<Item = &str> {
        self.users.keys().map(Arc::as_ref)
    }

    /// In order.
    pub fn role_names(&self) -> impl Iterator<Item = &str> {
        self.roles.keys().map(Arc::as_ref)
    }

    /// The mutations that replace the settings, users and roles with `records`. Both sides must have inline grants.
    pub(crate) fn replacement(&self, records: &BTreeMap<Vec<u8>, Vec<u8>>) -> Result<Vec<Mutation>, RecordError> {
        let wanted = records.iter().map(|(name, value)| Record { name, value });
        let mut new = Self::default();
        wanted.clone().try_for_each(|record| new.apply_record(record, Position(0)).map(drop))?;
        if (&new.settings, &new.users, &new.roles) == (&self.settings, &self.users, &self.roles) {
            return Ok(vec![]);
        }
        let gone = self.rows.keys().filter(|name| !records.contains_key(&name[..]));
        Ok(gone.map(|name| Record { name, value: &[] }).chain(wanted).map(Mutation::from).collect())
    }

    /// Applies the record in `row`, and returns the row that it replaces. An error leaves the state untouched.
    pub(crate) fn apply_record(
        &mut self,
        Record { name, value }: Record<'_>,
        row: Position,
    ) -> Result<Option<Position>, RecordError> {
        self.held_roles = HeldRoles::default();
        let text = std::str::from_utf8(name).unwrap_or_default();
        if text == SETTINGS {
            self.settings = decode(value)?.ok_or(RecordError::SettingsDeleted)?;
        } else if let Some(user) = text.strip_prefix(USER_PREFIX) {
            let mut decoded = decode::<User>(value)?;
            // A password change writes the user's record after its grant records.
            if let Some(decoded) = &mut decoded {
                self.recorded_roles(user).for_each(|role| set_role(decoded, role, true));
            }
            set(&mut self.users, user, decoded);
        } else if let Some(role) = text.strip_prefix(ROLE_PREFIX) {
            set(&mut self.roles, role, decode::<record::Role>(value)?.map(Role::new));
        } else if let Some((user, role)) = grant_name::parse_user_role(text) {
            if let Some(user) = self.users.get_mut(user) {
                set_role(Arc::make_mut(user), role, !value.is_empty());
            }
        } else if let Some((role, number)) = grant_name::parse_permission(text) {
            self.apply_permission(role, number, value)?;
        } else if (Record { name, value }) != Record::NO_OP {
            return Err(RecordError::UnknownKind);
        }

        Ok(self.set_row(Record { name, value }, row))
    }

    /// Returns the row that it replaces.
    pub(crate) fn set_row(&mut self, Record { name, value }: Record<'_>, row: Position) -> Option<Position> {
        let replaced = self.rows.get(name).copied();
        if value.is_empty() {
            self.rows.remove_mut(name);
        } else {
            self.rows.insert_mut(Bytes::copy_from_slice(name), row);
        }
        replaced
    }

    fn apply_permission(&mut self, role: &str, number: u64, value: &[u8]) -> Result<(), RecordError> {
        let granted = decode::<record::Role>(value)?.map(|record| <[_; 1]>::try_from(record.permissions));
        let granted = granted.transpose().map_err(|_| RecordError::PermissionCount)?;
        let Some(role) = self.roles.get_mut(role).filter(|role| !role.has_inline_permissions()) else {
            return match granted {
                Some(_) => Err(RecordError::PermissionWithoutRole),
                None => Ok(()),
            };
        };
        let role = Arc::make_mut(role);
        match granted {
            Some([permission]) => role.insert(number, permission),
            None => role.remove(number),
        }
        Ok(())
    }

    /// The roles that grant records give to `user`, in order.
    pub(super) fn recorded_roles(&self, user: &str) -> impl Iterator<Item = &str> {
        let prefix = grant_name::user_role(user, "");
        let records = self.rows.range(Bytes::from(prefix.clone())..);
        records.map_while(move |(name, _)| std::str::from_utf8(name.strip_prefix(prefix.as_bytes())?).ok())
    }
}

fn set_role(user: &mut User, role: &str, granted: bool) {
    match user.roles.binary_search_by(|held| held.as_str().cmp(role)) {
        Err(at) if granted => user.roles.insert(at, role.to_owned()),
        Ok(at) if !granted => _ = user.roles.remove(at),
        _ => {}
    }
}

fn set<T>(map: &mut RedBlackTreeMapSync<Arc<str>, Arc<T>>, name: &str, value: Option<T>) {
    match value {
        Some(value) => map.insert_mut(name.into(), Arc::new(value)),
        None => _ = map.remove_mut(name),
    }
}
