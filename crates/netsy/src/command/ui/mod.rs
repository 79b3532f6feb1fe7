//! `netsy ui`.

mod query;
mod routes;
mod server;
mod window;

use super::backup::freshness;
use super::progress;
use super::secrets::Secrets;
use super::source::{Source, SourceArgs, point};
use crate::command::terminal::say;
use crate::logs;
use anyhow::{Context, anyhow, ensure};
use clap::Args;
use netsy_backup::{Point, Timeline, now};
use netsy_undo::{Layout, Scope, Subject};
use routes::History;
use server::{Phase, Reload, Site};
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::net::TcpListener;
use window::{Indexed, Window};

#[derive(Args)]
pub struct UiArgs {
    /// The loopback address to listen on. Port 0 picks a free one.
    #[arg(long, value_name = "IP:PORT", default_value = "127.0.0.1:0")]
    listen: SocketAddr,
    /// Read from the last snapshot before this revision or time, such as 08:50 or "2h ago". Defaults to the newest part
    /// of the history that has a deletion.
    #[arg(long, value_name = "POINT", value_parser = point::parse_past)]
    since: Option<Point>,
    /// The --etcd-prefix of Kubernetes' API server.
    #[arg(long, value_name = "PREFIX", default_value = Layout::DEFAULT_PREFIX)]
    etcd_prefix: String,
    #[command(flatten)]
    secrets: Secrets,
    #[command(flatten)]
    source: SourceArgs,
}

pub fn run(args: &UiArgs) -> anyhow::Result<()> {
    ensure!(
        args.listen.ip().is_loopback(),
        "--listen {} is not a loopback address: use 127.0.0.1, and forward the port with `ssh -L` if you need to",
        args.listen
    );
    let source = args.source.find()?;
    let token = new_token()?;
    progress::run(async |progress| {
        let mut opened: anyhow::Result<Timeline> = Ok(source.open(progress).await?);
        let listener = TcpListener::bind(args.listen)
            .await
            .with_context(|| format!("--listen {} cannot be used: choose another port", args.listen))?;
        let address = listener.local_addr()?;
        let site = Arc::new(Site::new(token.clone(), progress.clone()));
        tokio::spawn(server::serve(listener, site.clone()));
        progress::clear();
        // A browser sends the fragment to no server, not even in a Referer.
        say(&format!("http://{address}/#{token}\n"))?;
        logs::on_stderr("Open that address in a browser. Whoever has it can read every key. Ctrl-C stops netsy ui.");
        let mut window = Window::Newest;
        loop {
            let mut loaded_start = None;
            let phase = match load(opened, &source, args, window).await {
                Ok(history) => {
                    window = Window::From(history.start);
                    loaded_start = Some(history.start);
                    Phase::Ready(Arc::new(history))
                }
                Err(error) => {
                    // The window that could be read before is still of use.
                    if let Window::Before(start) = window {
                        window = Window::From(start);
                    }
                    let message = format!("{error:#}");
                    progress::clear();
                    logs::on_stderr(&format!("warning: {message}"));
                    Phase::Failed(message)
                }
            };

            progress.begin(progress::FOLLOWING);
            progress::clear();
            if let (Reload::WithOlder, Some(start)) = (site.serve_until_reload(phase).await, loaded_start) {
                window = Window::Before(start);
            }
            progress.begin("opening");
            opened = source.open(progress).await;
        }
    })
}

fn new_token() -> anyhow::Result<String> {
    let mut bytes = [0_u8; 16];
    netsy_runtime::fill_random(&mut bytes).map_err(|error| anyhow!("drawing a random token: {error}"))?;
    Ok(format!("{:032x}", u128::from_le_bytes(bytes)))
}

async fn load(
    opened: anyhow::Result<Timeline>,
    source: &Source<'_>,
    args: &UiArgs,
    window: Window,
) -> anyhow::Result<History> {
    let timeline = opened?;
    let read_at = now();
    let everything = Subject::of_scope(&Scope::Prefix(vec![]), Layout::new(&args.etcd_prefix));
    let Indexed { index, start, has_older } = window.read(&timeline, &everything, args.since).await?;

    let mut warnings: Vec<String> = vec![];
    for damage in timeline.damage() {
        warnings.push(format!("{damage}; continued without it"));
    }
    for range in &index.losses.omitted {
        warnings.push(format!("the history has a gap, so this page omits {range}: read that with `netsy history`"));
    }
    warnings.extend(freshness::warning(&timeline, index.range.last));
    if !source.knows_node() && timeline.client_urls().is_empty() {
        let remedy = "start netsy ui with --endpoints for another";
        warnings.push(format!("{} names no node, so the commands use the default endpoint: {remedy}", index.name));
    }

    Ok(History {
        deletions: index.losses.deletions(&everything),
        index,
        start,
        has_older,
        read_at,
        cluster: timeline.cluster_id().to_owned(),
        warnings,
        secrets: args.secrets,
        layout: everything.layout,
        commands: source.commands(&timeline, &args.etcd_prefix),
        last_plan: std::sync::Mutex::new(None),
    })
}
