//! The binary: command line, configuration, logs and signals. Everything else belongs in a library crate.
//!
//! Each module imports only those in its row or above it in this table.
//!
//! | module | responsibility |
//! |---|---|
//! | `version`, `input`, `memory`, `signals`, `help` | The version, text as people type it, the allocator, signals and help texts |
//! | `config` | The cluster file |
//! | `traces` | Trace export |
//! | `log_events`, `log_filter`, `log_queue` | What the log consists of |
//! | `logs` | Sets the log up |
//! | `launch` | One start and supervision for the binary and for embedders |
//! | `embed` | The embedding API, in the library |
//! | `import` | Starting from etcd's data directory |
//! | `command` | Arguments and output |

mod command;
mod help;
mod import;
#[cfg(test)]
mod log_events;
mod log_filter;
mod log_queue;
mod logs;
mod memory;
mod signals;
mod traces;

use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use netsy::{config, input};
use std::ffi::OsString;
use std::process::ExitCode;

/// A replicated key-value database that speaks the etcd v3 API and keeps its data in object storage.
#[derive(Parser)]
#[command(name = "netsy", version = netsy::version::FULL, about, max_term_width = 100)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Start a local development node or cluster (one directory, loopback only).
    Dev(command::dev::DevArgs),
    /// Start a cluster node.
    Server(Box<command::server::ServerArgs>),
    /// Start a cluster node with etcd's flags, variables and certificates.
    #[command(disable_help_flag = true)]
    Etcd {
        /// Listed by `netsy etcd --help`.
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        flags: Vec<OsString>,
    },
    /// Show roles, replication lag, write rates, elections, snapshots and bucket usage.
    Status(command::status::StatusArgs),
    /// List the prefixes and keys that take the most space.
    Usage(command::usage::UsageArgs),
    /// Show the last minute's requests on all nodes by method, caller and prefix.
    Top(command::top::TopArgs),
    /// List members, transfer leadership or remove a member.
    #[command(subcommand)]
    Member(command::member::MemberCommand),
    /// Show or change the replication settings of a running cluster, or move it to another bucket.
    #[command(subcommand)]
    Cluster(command::cluster::ClusterCommand),
    /// Recover from permanent quorum loss (reports possible data loss, then asks to confirm).
    Recover(command::recover::RecoverArgs),
    /// Move from a running etcd without downtime: follow it, then take over.
    #[command(subcommand)]
    Migrate(command::migrate::MigrateCommand),
    /// Fill an empty bucket from an etcd snapshot, a running etcd, a bucket, a backup or a data directory.
    Restore(command::backup::restore::RestoreArgs),
    /// Copy a cluster's bucket to another bucket or directory, incrementally.
    Backup(command::backup::copy::BackupArgs),
    /// Verify that a bucket or backup can be restored, and print its range of restore points.
    Verify(command::backup::verify::VerifyArgs),
    /// List the changes of a key or prefix that the bucket retains.
    History(command::history::HistoryArgs),
    /// List the keys that differ between two points.
    Diff(command::history::diff::DiffArgs),
    /// Print the value that a key had at an earlier point.
    Get(command::history::get::GetArgs),
    /// Recreate deleted keys, such as a Kubernetes namespace, and change nothing else.
    Undelete(command::undo::undelete::UndeleteArgs),
    /// Revert keys to their state at an earlier point, as new writes to the running cluster.
    Revert(command::undo::revert::RevertArgs),
    /// Browse keys, changes and undo plans in a local, read-only web page.
    Ui(command::ui::UiArgs),
    /// Create, list, rotate and rewrap the keys that encrypt the bucket.
    #[command(subcommand)]
    Keys(command::keys::KeysCommand),
    /// Validate the cluster file.
    #[command(subcommand)]
    Config(command::config::ConfigCommand),
    /// Create a CA and certificates for nodes, clients and operators.
    #[command(subcommand)]
    Certs(command::certs::CertsCommand),
    /// Decode and verify a netsy file, given as a path or an object URL.
    Inspect(command::inspect::InspectArgs),
    /// Print a shell completion script.
    Completions {
        /// The shell to complete for.
        shell: clap_complete::Shell,
    },
    /// Print the version.
    #[command(hide = true)]
    Version,
    /// etcdctl's commands, which newcomers try here.
    #[command(hide = true, disable_help_flag = true, aliases = ["del", "watch", "txn", "lease"])]
    Put {
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        arguments: Vec<OsString>,
    },
    /// List the failpoints at which NETSY_FAILPOINT can kill the process.
    #[command(hide = true)]
    Failpoints,
    #[cfg(feature = "crashfs")]
    /// Undo a killed node's unsynced writes in a directory.
    #[command(hide = true)]
    CrashfsRecover { dir: std::path::PathBuf },
}

#[allow(unsafe_code, reason = "modifies the environment")]
fn main() -> ExitCode {
    signals::end_pid_1_by_default();

    // SAFETY: no other thread has been started.
    let result = unsafe { parse_command() }.and_then(run);
    if let Err(error) = result {
        logs::fatal_error(&in_one_line(&error));
        return ExitCode::FAILURE;
    }

    netsy_runtime::log_output::flush();
    ExitCode::SUCCESS
}

/// Parses arguments and variables, starts the log if the command has one, and reports ineffective settings.
///
/// # Safety
///
/// Modifies the environment: no other thread may be running.
#[allow(unsafe_code, reason = "modifies the environment")]
unsafe fn parse_command() -> anyhow::Result<Command> {
    let mut warnings = vec![];
    let mut command_line: Vec<_> = std::env::args_os().collect();

    // etcd's flags follow Go's syntax, which neither clap nor the normalization of arguments knows.
    if let Some(flags) = command::etcd::arguments(&command_line) {
        // SAFETY: guaranteed by the caller.
        unsafe { input::normalize_environment(&Cli::command(), &["etcd".into()], &mut warnings)? };
        return Ok(Command::Etcd { flags: flags.to_vec() });
    }

    let arguments = command_line.get_mut(1..).unwrap_or_default();
    // These take keys, in which every byte counts.
    let is_command = |names: &[&str]| arguments.first().is_some_and(|command| names.iter().any(|name| command == name));
    let takes_keys = is_command(&["history", "diff", "get", "undelete", "revert", "usage"]);
    // These decide where a cluster's data goes, and whether it is encrypted.
    let configures_cluster = is_command(&["server", "dev", "config", "restore", "backup", "cluster"]);
    let has_flag = |flag: &str| arguments.iter().any(|word| word.as_encoded_bytes().starts_with(flag.as_bytes()));
    let is_for_etcdctl = is_command(&["get"]) && !["--at", "--output", "-o"].into_iter().any(has_flag);

    if !takes_keys {
        input::normalize_arguments(arguments, &mut warnings)?;
    }
    // SAFETY: guaranteed by the caller.
    unsafe { input::normalize_environment(&Cli::command(), arguments, &mut warnings)? };

    let matches = help::grouped(Cli::command()).try_get_matches_from(command_line);
    let parsed = matches.and_then(|mut matches| Cli::from_arg_matches_mut(&mut matches)).map(|cli| cli.command);
    match &parsed {
        Ok(Command::Dev(args)) => command::dev::start_log(args)?,
        Ok(Command::Server(args)) => logs::start(&args.logs)?,
        Err(help) if !help.use_stderr() => help.exit(),
        // `Put` writes nothing: it fails with the advice to use etcdctl.
        Err(_) if is_for_etcdctl => return Ok(Command::Put { arguments: vec![] }),
        _ => {}
    }

    // Before a usage error, which a misspelled variable may explain.
    logs::config_warnings(&warnings);
    if configures_cluster {
        input::refuse_unknown_variables(&Cli::command())?;
    }
    Ok(parsed.unwrap_or_else(|usage| logs::exit_with_usage(&usage)))
}

fn run(command: Command) -> anyhow::Result<()> {
    netsy_runtime::hold::enable_from_environment(netsy_node::failpoint::NAMES).map_err(anyhow::Error::msg)?;

    match command {
        Command::Dev(args) => command::dev::run(args),
        Command::Server(args) => command::server::run(*args),
        Command::Etcd { flags } => command::etcd::run(&flags, &Cli::command()),
        Command::Status(args) => command::status::run(&args),
        Command::Usage(args) => command::usage::run(&args),
        Command::Top(args) => command::top::run(&args),
        Command::Member(args) => command::member::run(args),
        Command::Cluster(args) => command::cluster::run(args),
        Command::Recover(args) => command::recover::run(args),
        Command::Migrate(args) => command::migrate::run(&args),
        Command::Restore(args) => command::backup::restore::run(args),
        Command::Backup(args) => command::backup::copy::run(&args),
        Command::Verify(args) => command::backup::verify::run(&args),
        Command::History(args) => command::history::run(&args),
        Command::Diff(args) => command::history::diff::run(&args),
        Command::Get(args) => command::history::get::run(&args),
        Command::Undelete(args) => command::undo::undelete::run(&args),
        Command::Revert(args) => command::undo::revert::run(&args),
        Command::Ui(args) => command::ui::run(&args),
        Command::Keys(args) => command::keys::run(&args),
        Command::Config(args) => command::config::run(args),
        Command::Certs(args) => command::certs::run(args),
        Command::Inspect(args) => command::inspect::run(args),
        Command::Completions { shell } => command::completions(shell, Cli::command()),
        Command::Version => command::say(&Cli::command().render_version()),
        Command::Put { .. } => {
            anyhow::bail!(
                "netsy is the server: use etcd's client for keys, as in `etcdctl put KEY VALUE` and `etcdctl get KEY`. \
                 For an earlier value, use `netsy get KEY --at POINT`"
            )
        }
        Command::Failpoints => command::failpoints(),
        #[cfg(feature = "crashfs")]
        Command::CrashfsRecover { dir } => command::crashfs::recover(&dir),
    }
}

/// Formats an error and its causes on one line, skipping causes that an earlier message already includes.
fn in_one_line(error: &anyhow::Error) -> String {
    let mut line = String::new();
    for cause in error.chain().map(ToString::to_string) {
        if line.is_empty() {
            line = cause;
        } else if !line.contains(&cause) {
            line = format!("{line}: {cause}");
        }
    }
    line
}

#[cfg(test)]
mod tests {
    use super::in_one_line;
    use anyhow::Context;

    #[test]
    fn a_cause_that_the_message_includes_is_not_repeated() {
        let disk = || std::io::Error::other("disk full");
        let names_it = Err::<(), _>(disk()).context("making the folder: disk full: make room").unwrap_err();
        assert_eq!(in_one_line(&names_it), "making the folder: disk full: make room");
        let names_it_not = Err::<(), _>(disk()).context("making the folder").unwrap_err();
        assert_eq!(in_one_line(&names_it_not), "making the folder: disk full");
    }
}
