//! The library that is preloaded into nodes (`shim/shim.c`) to delay fsync and shift the clock.

use anyhow::{Context, Result, bail};
use std::path::{Path, PathBuf};
use std::process::Command;

const SOURCE: &str = include_str!("../shim/shim.c");

/// The built library.
pub struct Shim {
    library: PathBuf,
}

impl Shim {
    /// Builds it into a directory; needs a C compiler.
    pub fn build(directory: &Path) -> Result<Self> {
        let (source, library) = (directory.join("shim.c"), directory.join("shim.so"));
        std::fs::write(&source, SOURCE)?;
        let mut command = Command::new(std::env::var_os("CC").unwrap_or_else(|| "cc".into()));
        command.args(["-shared", "-fPIC", "-O1", "-o"]).arg(&library).arg(&source).arg("-ldl");
        let output = command.output().context("run the C compiler (CC)")?;
        if !output.status.success() {
            bail!("the C compiler: {}", String::from_utf8_lossy(&output.stderr));
        }
        Ok(Self { library })
    }

    /// Adds the library to a node's environment.
    pub fn preload(&self, node: &str, env: &mut Vec<(String, String)>) -> Result<ShimControl> {
        let path = self.library.with_file_name(format!("{node}.shim"));
        env.push(("LD_PRELOAD".to_owned(), self.library.display().to_string()));
        env.push(("NETSY_SHIM_FILE".to_owned(), path.display().to_string()));
        let control = ShimControl { path, fsync_delay_us: 0, clock_offset_ns: 0 };
        control.write()?;
        Ok(control)
    }
}

/// The file through which one node's shim is controlled.
pub struct ShimControl {
    path: PathBuf,
    fsync_delay_us: i64,
    clock_offset_ns: i64,
}

impl ShimControl {
    /// Delays each fsync.
    pub fn set_fsync_delay(&mut self, milliseconds: u64) -> Result<()> {
        self.fsync_delay_us = i64::try_from(milliseconds)?.saturating_mul(1000);
        self.write()
    }

    /// Moves the wall clock ahead.
    pub fn set_clock_offset(&mut self, seconds: f64) -> Result<()> {
        self.clock_offset_ns = (seconds * 1e9) as i64;
        self.write()
    }

    fn write(&self) -> Result<()> {
        use std::io::Write;
        // Write in place, because the node has the file memory-mapped.
        let mut file = std::fs::OpenOptions::new().create(true).truncate(false).write(true).open(&self.path)?;
        let mut bytes = self.fsync_delay_us.to_ne_bytes().to_vec();
        bytes.extend(self.clock_offset_ns.to_ne_bytes());
        file.write_all(&bytes).with_context(|| format!("write {}", self.path.display()))
    }
}
