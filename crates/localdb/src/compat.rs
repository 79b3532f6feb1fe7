//! Released items that others have superseded.

use crate::{Error, LocalDb};
use std::path::Path;

impl Error {
    /// The former name of [`is_transient`](Self::is_transient).
    #[deprecated(note = "renamed to `is_transient`")]
    pub fn may_pass(&self) -> bool {
        self.is_transient()
    }
}

impl LocalDb {
    /// The former name of [`quarantine`](Self::quarantine).
    #[deprecated(note = "renamed to `quarantine`")]
    pub fn set_aside(dir: &Path, quarantine_dir: &Path) -> Result<(), Error> {
        Self::quarantine(dir, quarantine_dir)
    }
}
