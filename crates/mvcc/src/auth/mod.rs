//! Users, roles and permissions, kept as [system records](netsy_api::log::Record).
//!
//! [`AuthState`] is an immutable snapshot. The store has one at its head, against which writes are authorized in log order,
//! and one at its visible point, for reads.

mod access;
mod change;
mod error;
mod grant_name;
mod held_roles;
mod records;
mod role;
mod state;

pub use access::Caller;
pub use change::AuthChange;
pub use error::AuthError;
pub use records::{auth_records, auth_state};
pub use role::Role;
pub use state::{AuthState, ROLE_PREFIX, SETTINGS, USER_PREFIX};

/// The name of the role that may do everything, and of the user that must have it.
pub const ROOT: &str = "root";
