//! The names of grant records: system records that hold one permission of a role, or one role of a user.
//!
//! ```text
//! role_permission/{role}/{number:020}
//! user_role/{bytes in the user's name}/{user}/{role}
//! ```
//!
//! Users and roles may have any character in their names, including `/`. A permission is named by a number and not by its
//! range, because a role that was imported from etcd can have several permissions for one range.

pub(super) const PERMISSION_PREFIX: &str = "role_permission/";
pub(super) const USER_ROLE_PREFIX: &str = "user_role/";

/// The value of a `user_role/` record. An empty one would delete the record.
pub(super) const USER_ROLE_VALUE: &[u8] = &[1];

pub(super) fn permission(role: &str, number: u64) -> String {
    format!("{PERMISSION_PREFIX}{role}/{number:020}")
}

/// The role and the number. Accepts only the spelling of [`permission`], so that a grant has one name.
pub(super) fn parse_permission(name: &str) -> Option<(&str, u64)> {
    let (role, number) = name.strip_prefix(PERMISSION_PREFIX)?.rsplit_once('/')?;
    let number = number.parse().ok()?;
    (permission(role, number) == name).then_some((role, number))
}

/// With an empty `role`, the prefix of all of the user's records.
pub(super) fn user_role(user: &str, role: &str) -> String {
    format!("{USER_ROLE_PREFIX}{}/{user}/{role}", user.len())
}

/// The user and the role. Accepts only the spelling of [`user_role`].
pub(super) fn parse_user_role(name: &str) -> Option<(&str, &str)> {
    let (length, rest) = name.strip_prefix(USER_ROLE_PREFIX)?.split_once('/')?;
    let (user, rest) = rest.split_at_checked(length.parse().ok()?)?;
    let role = rest.strip_prefix('/')?;
    (user_role(user, role) == name).then_some((user, role))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_with_slashes_are_unambiguous() {
        for (user, role) in [("a/b", "c"), ("a", "b/c"), ("1/é", "/")] {
            assert_eq!(parse_user_role(&user_role(user, role)), Some((user, role)));
            assert_eq!(parse_permission(&permission(role, u64::MAX)), Some((role, u64::MAX)));
        }
        for name in ["user_role/01/a/b", "user_role/9/a/b", "user_role/1/é/b", "role_permission/a/1"] {
            assert_eq!((parse_user_role(name), parse_permission(name)), (None, None), "{name}");
        }
    }
}
