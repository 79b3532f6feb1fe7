//! Unnamed temporary files that leave space for others. `TMPDIR` is often a member's own volume.

use crate::error::Error;
use std::fs::File;
use std::io::{self, BufWriter, Write};

/// The free space is checked each time a file has grown by this much.
const CHECK_INTERVAL_BYTES: u64 = 1 << 20;

/// A file that is written once, from its start.
pub struct TemporaryFile {
    writer: BufWriter<File>,
    length: u64,
}

impl TemporaryFile {
    pub fn new() -> io::Result<Self> {
        Ok(Self { writer: BufWriter::new(tempfile::tempfile()?), length: 0 })
    }

    pub fn length(&self) -> u64 {
        self.length
    }

    /// Returns the offset of the bytes.
    pub fn append(&mut self, bytes: &[u8]) -> io::Result<u64> {
        let offset = self.length;
        self.length += bytes.len() as u64;
        check_growth(self.writer.get_ref(), offset, self.length)?;

        self.writer.write_all(bytes)?;
        Ok(offset)
    }

    pub fn finish(self) -> io::Result<File> {
        self.writer.into_inner().map_err(io::IntoInnerError::into_error)
    }
}

/// Fails before a file takes more than half of the space that would be free without it.
pub fn check_growth(file: &File, old_length: u64, new_length: u64) -> io::Result<()> {
    if old_length / CHECK_INTERVAL_BYTES == new_length / CHECK_INTERVAL_BYTES {
        return Ok(());
    }

    let file_system = rustix::fs::fstatvfs(file)?;
    require_half_free(file_system.f_bavail.saturating_mul(file_system.f_frsize), new_length)
}

fn require_half_free(free_bytes: u64, length: u64) -> io::Result<()> {
    if length <= free_bytes {
        return Ok(());
    }

    let reason = format!("a temporary file of {} MiB would take over half of the free space", length >> 20);
    Err(io::Error::new(io::ErrorKind::StorageFull, reason))
}

/// Explains a failure to write a temporary file.
pub fn in_temporary(error: io::Error) -> Error {
    Error::unusable(std::env::temp_dir().display(), format_args!("{error}: set TMPDIR to a directory with free space"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_may_not_outgrow_the_space_that_it_leaves() {
        assert!(require_half_free(5 << 20, 5 << 20).is_ok());
        assert_eq!(require_half_free(5 << 20, 6 << 20).unwrap_err().kind(), io::ErrorKind::StorageFull);

        let file = tempfile::tempfile().unwrap();
        assert!(check_growth(&file, 0, CHECK_INTERVAL_BYTES).is_ok());
        assert!(check_growth(&file, 0, u64::MAX).is_err());
    }
}
