//! Starts the log as etcd's logging flags describe it.

use super::flags::Flags;
use crate::command::run_node;
use crate::logs::{self, LogArgs, LogFormat};
use anyhow::{Context, bail};
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;

/// `NETSY_LOG` and `NETSY_LOG_FORMAT` take precedence over the flags.
pub fn settings(flags: &Flags) -> anyhow::Result<LogArgs> {
    let level = match flags.text("log-level").unwrap_or("info").to_ascii_lowercase().as_str() {
        // The libraries log every frame and request at this level.
        "debug" => "info,netsy=debug".to_owned(),
        level @ ("info" | "warn" | "error") => level.to_owned(),
        "dpanic" | "panic" | "fatal" => "error".to_owned(),
        other => bail!("--log-level {other:?} is unknown: use debug, info, warn, error, panic or fatal"),
    };
    let format = std::env::var("NETSY_LOG_FORMAT").ok();
    let log_format = match format.as_deref().or(flags.text("log-format")).map(str::to_ascii_lowercase).as_deref() {
        None | Some("json") => LogFormat::Json,
        Some("console" | "text") => LogFormat::Text,
        Some(other) => bail!("--log-format (NETSY_LOG_FORMAT) {other:?} is unknown: use json or console"),
    };
    // Supervisors wait for the `ready` line, so it and the durability line are printed at every level.
    let log = format!("{},{}=info", std::env::var("NETSY_LOG").unwrap_or(level), run_node::LOG_TARGET);
    logs::check_filter(&log)?;
    Ok(LogArgs { log, log_format })
}

/// The outputs that are files.
pub fn files(flags: &Flags) -> Vec<PathBuf> {
    let outputs = flags.list("log-outputs").into_iter();
    outputs.filter(|output| !is_stderr(output) && output != "stdout").map(PathBuf::from).collect()
}

pub fn start(flags: &Flags, args: &LogArgs) -> anyhow::Result<()> {
    let outputs = flags.list("log-outputs");
    if outputs.iter().all(|output| is_stderr(output)) {
        return logs::start(args);
    }
    files(flags).iter().try_for_each(|file| netsy_node::check_log_file(file))?;
    let files = outputs.iter().map(|output| open(output).with_context(|| format!("--log-outputs {output:?}")));
    let outputs = Outputs(files.collect::<anyhow::Result<_>>()?);
    logs::start_to(args, logs::Style::PLAIN, logs::queue_to(outputs))
}

/// systemd connects standard error to its journal.
fn is_stderr(output: &str) -> bool {
    matches!(output, "default" | "stderr" | "systemd/journal")
}

fn open(output: &str) -> io::Result<File> {
    match output {
        "stdout" => io::stdout().as_fd().try_clone_to_owned().map(File::from),
        _ if is_stderr(output) => io::stderr().as_fd().try_clone_to_owned().map(File::from),
        path => File::options().create(true).append(true).mode(0o600).open(path),
    }
}

struct Outputs(Vec<File>);

impl Write for Outputs {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        for mut file in &self.0 {
            // One full disk must not silence the other outputs.
            let _ = file.write_all(line);
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
