//! The commit that this process was built from. It is set at run time, so that a new commit does not recompile this crate.

use std::sync::OnceLock;

static COMMIT: OnceLock<Option<&'static str>> = OnceLock::new();

/// Sets the commit that `/status` reports. Only the first call counts.
pub fn set_commit(commit: Option<&'static str>) {
    COMMIT.get_or_init(|| commit);
}

pub(crate) fn get() -> Option<&'static str> {
    COMMIT.get().copied().flatten()
}
