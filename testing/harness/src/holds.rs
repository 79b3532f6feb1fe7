//! Holds and steps the background work of a netsy process. `crates/runtime/src/hold.rs` has the names and the protocol.
//!
//! The public methods panic on failure, which is how a test fails.

use crate::Process;
use crate::wait::eventually;
use std::path::PathBuf;
use std::process::Command;
use std::{fs, io};

impl Process {
    /// Lets the test hold work after the start. A [hold](Self::hold) before the start implies this.
    pub fn allow_holds(&self) {
        if !self.holds().exists() {
            assert!(self.pid().is_none(), "call allow_holds or hold before the process starts");
            fs::create_dir(self.holds()).expect("create the directory of the holds");
        }
    }

    /// Holds the work `name` until its release, also across restarts. In a running process, the work may go on until
    /// [`await_held`](Self::await_held) returns.
    pub fn hold(&self, name: &str) {
        self.allow_holds();
        fs::write(self.holds().join(name), "").expect("create the hold");

        // A process that has not published its names yet checks the hold itself, and exits if the name is unknown.
        if let Ok(names) = fs::read_to_string(self.holds().join(".names")) {
            assert!(names.split(", ").any(|known| known == name), "{name:?} cannot be held: use one of {names}");
        }
    }

    /// Waits until the work has reached its hold.
    pub async fn await_held(&self, name: &str) {
        assert!(self.holds().join(name).exists(), "{name} is not held");
        eventually(&format!("{name} to reach its hold"), || {
            // A killed process leaves its marker behind.
            assert!(self.is_alive(), "no process runs that could hold {name}; the log ends with:\n{}", self.log_tail());
            self.marker(name).exists()
        })
        .await;
    }

    /// Runs exactly one whole round of the held work.
    pub async fn step(&self, name: &str) {
        self.await_held(name).await;
        fs::remove_file(self.marker(name)).expect("remove the marker");
        self.await_held(name).await;
    }

    /// Lets the held work run on its own again.
    pub fn release(&self, name: &str) {
        fs::remove_file(self.holds().join(name)).unwrap_or_else(|error| panic!("{name} is not held: {error}"));
        // The next hold must not find this marker. It is missing unless the work is waiting.
        let _ = fs::remove_file(self.marker(name));
    }

    /// If the test uses holds, passes them to `command` and removes what the previous process left.
    pub(crate) fn pass_holds(&self, command: &mut Command) -> io::Result<()> {
        if !self.holds().exists() {
            return Ok(());
        }

        for entry in fs::read_dir(self.holds())? {
            let path = entry?.path();
            let is_marker = path.extension().is_some_and(|ending| ending == "waiting");
            if is_marker || path.ends_with(".stopping") {
                fs::remove_file(path)?;
            }
        }

        command.env("NETSY_TEST_HOLDS", self.holds());
        Ok(())
    }

    /// Lets the threads at held failpoints continue, because a stop may need them. Held tasks stay held.
    pub(crate) fn unblock_threads(&self) -> io::Result<()> {
        if self.holds().exists() {
            fs::write(self.holds().join(".stopping"), "")?;
        }
        Ok(())
    }

    fn holds(&self) -> PathBuf {
        self.log().with_extension("holds")
    }

    fn marker(&self, name: &str) -> PathBuf {
        self.holds().join(format!("{name}.waiting"))
    }
}
