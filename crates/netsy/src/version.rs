//! The version and commit of this build, as `build.rs` found them.

/// The version, followed by the commit in parentheses if it is known.
pub const FULL: &str = env!("BUILD_VERSION");

/// The abbreviated commit, if it is known.
pub fn commit() -> Option<&'static str> {
    Some(env!("BUILD_COMMIT")).filter(|commit| !commit.is_empty())
}
