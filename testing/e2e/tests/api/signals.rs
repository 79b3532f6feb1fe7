//! Signals to a command that is PID 1, as in a container.

use netsy_e2e::{Kind, netsy_only};
use std::process::Command;

fn in_pid_namespace() -> Command {
    let mut command = Command::new("unshare");
    command.args(["--map-root-user", "--pid", "--fork", "--kill-child"]);
    command
}

#[test]
fn a_command_that_is_pid_1_ends_on_sigterm_and_sigint() {
    netsy_only!();
    if !in_pid_namespace().arg("true").status().is_ok_and(|status| status.success()) {
        eprintln!("skipped: this user cannot create a PID namespace");
        return;
    }

    let directory = tempfile::tempdir().unwrap();
    let pipe = directory.path().join("cluster.jsonc");
    assert!(Command::new("mkfifo").arg(&pipe).status().unwrap().success());

    for (signal, status) in [("TERM", 143), ("INT", 130)] {
        let mut command = in_pid_namespace();
        command.arg(Kind::Netsy.binary()).args(["config", "check", "--config"]).arg(&pipe);
        let mut parent = command.spawn().unwrap();
        // Opening returns once the command reads the pipe.
        let writer = std::fs::File::options().write(true).open(&pipe).unwrap();

        let pid = std::fs::read_to_string(format!("/proc/{0}/task/{0}/children", parent.id())).unwrap();
        assert!(Command::new("sh").args(["-c", &format!("kill -s {signal} {pid}")]).status().unwrap().success());

        // A command that has ignored the signal now fails on an empty file.
        drop(writer);
        assert_eq!(parent.wait().unwrap().code(), Some(status), "SIG{signal}");
    }
}
