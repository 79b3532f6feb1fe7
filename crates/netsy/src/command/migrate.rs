//! `netsy migrate`: moves from a running etcd. The Primary does the work, so a step outlives its command.

use super::node_client::NodeArgs;
use super::output::count;
use super::terminal::{confirms, say};
use crate::{input, logs};
use anyhow::{Context, bail, ensure};
use bytesize::ByteSize;
use clap::{Args, Subcommand};
use netsy_api::operator::migrate_request::{Abort, Action, Cutover, Follow};
use netsy_api::operator::{CheckCutoverRequest, CutoverCheck, MigrateRequest, MigrationRequest, MigrationView};
use netsy_api::printable;
use netsy_api::record::Migration;
use netsy_api::record::migration::State;
use netsy_net::Url;
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// A step that does not change is reported again after this long.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// How long the cluster may be unreachable, or unable to copy, before a command stops waiting.
const FAULT_TIME_MAX: Duration = Duration::from_secs(60);
/// `follow` returns once netsy is this close to etcd.
const LAG_REVISIONS_MAX: i64 = 100;
const FENCE_MAY_REMAIN: &str =
    "etcd may still be fenced: see `etcdctl alarm list`, and \"Undo\" in docs/live-migration.md";
const DURATION_MAX: Duration = Duration::from_secs(3600);

#[derive(Subcommand)]
pub enum MigrateCommand {
    /// Copy etcd into an empty cluster, which then serves reads and watches and forwards writes to etcd.
    Follow {
        /// The client URLs of all of etcd's members, comma-separated. The nodes' NETSY_MIGRATE_* variables hold the
        /// credentials.
        #[arg(long, required = true, value_delimiter = ',', value_name = "URL")]
        from: Vec<String>,
        #[command(flatten)]
        node: NodeArgs,
    },
    /// Show the state and progress of the migration.
    Status(NodeArgs),
    /// Fence etcd and take over (prints the plan, then asks to confirm).
    Cutover(CutoverArgs),
    /// Stop following etcd, and stop serving keys. etcd carries on.
    Abort(NodeArgs),
}

#[derive(Args)]
pub struct CutoverArgs {
    /// Do not ask to confirm.
    #[arg(long)]
    yes: bool,
    /// Print the plan and run its checks, but neither fence etcd nor take over.
    #[arg(long)]
    dry_run: bool,
    /// Give up, and let etcd carry on, if fencing it takes longer.
    #[arg(long, default_value = "700ms", value_name = "DURATION", value_parser = millis)]
    max_pause: u32,
    /// For how long etcd must have no client but netsy.
    #[arg(long, default_value = "10s", value_name = "DURATION", value_parser = millis)]
    quiet_period: u32,
    /// The URLs on which etcd's members serve /metrics, if their client URLs do not.
    #[arg(long, value_delimiter = ',', value_name = "URL")]
    metrics_from: Vec<String>,
    /// Check neither etcd's quota nor its other clients. One that is left there reads stale data and keeps its locks.
    #[arg(long, conflicts_with_all = ["quiet_period", "metrics_from"])]
    skip_client_check: bool,
    #[command(flatten)]
    node: NodeArgs,
}

pub fn run(command: &MigrateCommand) -> anyhow::Result<()> {
    match command {
        MigrateCommand::Follow { from, node } => follow(node, urls("--from", from)?),
        MigrateCommand::Status(node) => say(&describe(&status(node)?)),
        MigrateCommand::Cutover(args) => cutover(args),
        MigrateCommand::Abort(node) => {
            start(node, Action::Abort(Abort {}))?;
            say(&describe(&wait_while(node, |view| view.fence_may_remain).context(FENCE_MAY_REMAIN)?))
        }
    }
}

fn follow(node: &NodeArgs, endpoints: Vec<String>) -> anyhow::Result<()> {
    start(node, Action::Follow(Follow { endpoints }))?;
    let view = wait_while(node, |view| match state(view) {
        Some(State::Following) => view.etcd_revision == 0 || lag(view) > LAG_REVISIONS_MAX || !view.problem.is_empty(),
        other => other == Some(State::Copying),
    })?;
    ensure!(
        state(&view) != Some(State::Aborted),
        "the migration was aborted: {}",
        printable::line(&record(&view)?.reason)
    );
    say(&describe(&view))
}

fn cutover(args: &CutoverArgs) -> anyhow::Result<()> {
    let quiet_ms = if args.skip_client_check { 0 } else { args.quiet_period };
    let options =
        Cutover { quiet_ms, metrics_urls: urls("--metrics-from", &args.metrics_from)?, pause_ms_max: args.max_pause };

    let view = status(&args.node)?;
    let migration = record(&view)?;
    if let Some(why) = migration.refusal() {
        bail!(why);
    }

    if args.dry_run && migration.is_pending() {
        say(&plan(&view, migration, &options))?;
        warn(&args.node);
        return dry_run(&args.node, options);
    }

    if view.cutover_running {
        say("A cutover is already running, with the options that started it.\n")?;
    } else if migration.is_pending() {
        say(&plan(&view, migration, &options))?;
        warn(&args.node);
        ensure!(args.yes || confirms("Take over from etcd?")?, "the cutover was not confirmed. Nothing was done");
        start(&args.node, Action::Cutover(options))?;
    }

    // Polls through errors, and fails only once errors or problems have lasted for `FAULT_TIME_MAX`.
    let view =
        wait_while(&args.node, |view| view.cutover_running || view.fence_may_remain).context(FENCE_MAY_REMAIN)?;
    let why = match view.cutover_failure.as_str() {
        "" => "the Primary or the migration changed meanwhile: see `netsy migrate status`, and try again",
        why => why,
    };
    ensure!(state(&view) == Some(State::Done), "netsy has not taken over: {}", printable::line(why));
    say(&describe(&view))
}

fn check(node: &NodeArgs, start: Option<Cutover>, wants_warnings: bool) -> anyhow::Result<CutoverCheck> {
    node.call("CheckCutover", &CheckCutoverRequest { start, wants_warnings })
}

/// A check that fails must not prevent the cutover.
fn warn(node: &NodeArgs) {
    let warnings = match check(node, None, true) {
        Ok(checked) => checked.warnings,
        Err(error) => vec![format!("cannot check that netsy has a bucket and etcd's automatic compaction: {error:#}")],
    };
    for warning in warnings {
        logs::on_stderr(&format!("warning: {}", printable::line(&warning)));
    }
}

fn dry_run(node: &NodeArgs, options: Cutover) -> anyhow::Result<()> {
    check(node, Some(options), false)?;
    wait_while(node, |_| check(node, None, false).is_ok_and(|checked| checked.running))?;
    let checked = check(node, None, false)?;
    ensure!(checked.failure.is_empty(), "the cutover would be refused: {}", printable::line(&checked.failure));
    ensure!(checked.passed, "the dry run was interrupted: see `netsy migrate status`, and try again");
    say("Dry run: the checks before step 3 pass. etcd was not fenced, so the pause was not measured.\n")
}

fn plan(view: &MigrationView, migration: &Migration, options: &Cutover) -> String {
    let clients = match options.quiet_ms {
        0 => "NOT check for other clients of etcd, nor its quota: on etcd 3.4 and 3.5, NOSPACE lifts the fence"
            .to_owned(),
        ms => format!("check that etcd has no other client for {:?}", Duration::from_millis(ms.into())),
    };
    format!(
        "{}\nThe cutover will:\n\
         \x20 1. compare every key with a snapshot of etcd;\n\
         \x20 2. {clients};\n\
         \x20 3. hold writes and raise etcd's CORRUPT alarm, or give up after {} ms;\n\
         \x20 4. take over, and restart every lease with its full TTL.\n\
         etcd then refuses all writes. Going back takes a snapshot and downtime.\n",
        sides(view, migration),
        options.pause_ms_max
    )
}

fn start(node: &NodeArgs, action: Action) -> anyhow::Result<MigrationView> {
    node.call("Migrate", &MigrateRequest { action: Some(action) })
}

/// Without a login, because the copy replaces the users while `follow` waits.
fn status(node: &NodeArgs) -> anyhow::Result<MigrationView> {
    node.anonymous().call("Migration", &MigrationRequest {})
}

/// Reports progress on standard error.
fn wait_while(node: &NodeArgs, is_running: impl Fn(&MigrationView) -> bool) -> anyhow::Result<MigrationView> {
    let mut reported_topic = String::new();
    let mut reported_at = Instant::now();
    let mut last_ok = Instant::now();

    loop {
        let (topic, line) = match status(node) {
            Ok(view) if !is_running(&view) => return Ok(view),
            Ok(view) if view.problem.is_empty() => {
                last_ok = Instant::now();
                (view.step.clone(), step(&view))
            }
            Ok(view) => (view.problem.clone(), printable::line(&view.problem).into_owned()),
            Err(error) => (error.to_string(), printable::line(&format!("{error:#}")).into_owned()),
        };

        ensure!(last_ok.elapsed() < FAULT_TIME_MAX, "{line}; the cluster may still finish: see `netsy migrate status`");

        let is_due = topic != reported_topic || reported_at.elapsed() >= REPORT_INTERVAL;
        if is_due && !line.is_empty() {
            logs::on_stderr(&line);
            reported_topic = topic;
            reported_at = Instant::now();
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

fn describe(view: &MigrationView) -> String {
    let Some(migration) = &view.migration else { return "This cluster does not follow etcd.\n".to_owned() };

    let mut out = format!("state: {}\n{}", migration.state_name(), sides(view, migration));
    let details = [
        ("step", &step(view)),
        ("reason", &migration.reason),
        ("last cutover", &view.cutover_failure),
        ("PROBLEM", &view.problem),
    ];
    out.extend(
        details
            .iter()
            .filter(|(_, text)| !text.is_empty())
            .map(|(name, text)| format!("{name}: {}\n", printable::line(text))),
    );
    if view.fence_may_remain {
        out += &format!("{FENCE_MAY_REMAIN}\n");
    }

    out + match migration.state() {
        State::Copying => "Keys are served once the copy is complete.\n",
        State::Following if !view.problem.is_empty() => "Requests to netsy may fail until that problem is fixed.\n",
        State::Following if view.etcd_revision == 0 => "The Primary has not reached etcd yet.\n",
        State::Following => "Writes go to etcd. Point every client at netsy, then run `netsy migrate cutover`.\n",
        State::Fencing => "Writes wait for the cutover.\n",
        State::Done if !view.problem.is_empty() => "netsy has taken over, but etcd's fence has not held.\n",
        State::Done if view.etcd_revision == 0 => {
            "netsy has taken over. It cannot query etcd to check the fence: make sure that etcd is stopped.\n"
        }
        State::Done => "netsy has taken over. Stop etcd, and do not disarm its alarm.\n",
        State::Aborted => "netsy serves no keys. Point every client at etcd, or run `netsy migrate follow` again.\n",
    }
}

fn sides(view: &MigrationView, migration: &Migration) -> String {
    let etcd_revision = match (migration.state(), view.etcd_revision) {
        (State::Done, _) if !view.problem.is_empty() => format!(", left at revision {}", migration.final_revision),
        (State::Done, _) => format!(", fenced at revision {}", migration.final_revision),
        (State::Aborted, _) | (_, 0) => String::new(),
        (_, revision) if !view.problem.is_empty() => format!(", last seen at revision {revision}"),
        (_, revision) => format!(", revision {}", revision.max(view.revision)),
    };
    let [keys, leases, users] = [(view.keys, "key"), (view.leases, "lease"), (view.users, "user")]
        .map(|(number, noun)| count(number as usize, noun));
    format!(
        "etcd:  cluster {:x} at {}{etcd_revision}\nnetsy: revision {}, {keys}, {leases}, {users}\n",
        migration.etcd_cluster_id,
        printable::line(&migration.endpoints.join(",")),
        view.revision
    )
}

fn step(view: &MigrationView) -> String {
    match (view.step.as_str(), view.step_bytes) {
        ("", _) if state(view) == Some(State::Following) && lag(view) > LAG_REVISIONS_MAX => {
            format!("catching up: {} revisions behind", lag(view))
        }
        (step @ "", _) | (step, 0) => step.to_owned(),
        (step, bytes) => format!("{step}: {}", ByteSize(bytes)),
    }
}

fn lag(view: &MigrationView) -> i64 {
    view.etcd_revision - view.revision
}

fn record(view: &MigrationView) -> anyhow::Result<&Migration> {
    view.migration.as_ref().context("this cluster does not follow etcd: run `netsy migrate follow` first")
}

fn state(view: &MigrationView) -> Option<State> {
    view.migration.as_ref().map(Migration::state)
}

fn urls(flag: &str, given: &[String]) -> anyhow::Result<Vec<String>> {
    let parse = |url: &String| {
        ensure!(!url.contains('@'), "{flag} has a URL with a user: set NETSY_MIGRATE_USER on the nodes instead");
        let url: Url = url.trim_end_matches('/').parse().map_err(|why| anyhow::anyhow!("{flag}: {why}"))?;
        Ok(url.to_string())
    };
    input::items(given).iter().map(parse).collect()
}

fn millis(text: &str) -> anyhow::Result<u32> {
    let allowed = Duration::from_millis(1)..=DURATION_MAX;
    let duration = crate::config::values::duration(text).ok().filter(|duration| allowed.contains(duration));
    let duration = duration.context("write a duration from 1ms to 1h")?;
    Ok(duration.as_millis() as u32)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn described(state: State, etcd_revision: i64, problem: &str) -> String {
        let migration = Some(Migration { final_revision: 7, ..Migration::default() }.entering(state));
        describe(&MigrationView {
            migration,
            revision: 7,
            etcd_revision,
            problem: problem.to_owned(),
            ..Default::default()
        })
    }

    #[test]
    fn status_invites_clients_only_while_etcd_is_followed() {
        let invites = |etcd_revision: i64, problem: &str| {
            described(State::Following, etcd_revision, problem).contains("Point every client at netsy")
        };
        assert_eq!([invites(7, ""), invites(0, ""), invites(7, "connection refused")], [true, false, false]);
    }

    #[test]
    fn status_tells_a_confirmed_fence_from_an_unknown_and_a_lifted_one() {
        assert!(described(State::Done, 7, "").ends_with("do not disarm its alarm.\n"));
        assert!(described(State::Done, 0, "").contains("cannot query etcd"));
        let lifted = described(State::Done, 9, "was\u{202e}lifted");
        assert!(lifted.contains("PROBLEM: was\\u202elifted") && !lifted.contains("fenced at"), "{lifted}");
    }
}
