//! Starts members with etcd's flags.

use netsy_e2e::etcdctl::Etcdctl;
use netsy_e2e::nodes::voters_in;
use netsy_e2e::ports::free_address;
use netsy_e2e::{Options, Server, eventually};
use std::path::Path;
use std::time::Duration;

const PATIENCE: Duration = Duration::from_secs(60);

/// A member that is not started yet. Later flags override earlier ones.
pub fn member(name: &str, scheme: &str, flags: &[&str]) -> Server {
    member_at(name, scheme, &format!("{scheme}://{}", free_address()), flags)
}

pub fn member_at(name: &str, scheme: &str, peer_url: &str, flags: &[&str]) -> Server {
    let mut server = Server::new(Options { template: Some(("etcd", String::new())), ..Options::default() });
    let client_url = format!("{scheme}://{}", server.address());
    let usual = [
        format!("--name={name}"),
        format!("--data-dir={}", server.data_dir().display()),
        format!("--listen-client-urls={client_url}"),
        format!("--advertise-client-urls={client_url}"),
        format!("--listen-peer-urls={peer_url}"),
        format!("--initial-advertise-peer-urls={peer_url}"),
    ];
    server.options_mut().extra_args = usual.into_iter().chain(flags.iter().map(|flag| flag.to_string())).collect();
    server
}

/// The members of a new cluster, and its bucket.
pub struct Members {
    pub servers: Vec<Server>,
    bucket: tempfile::TempDir,
}

impl Members {
    pub fn new(count: usize, scheme: &str, flags: &[String]) -> Self {
        let peer_urls: Vec<_> = (0..count).map(|_| format!("{scheme}://{}", free_address())).collect();
        Self::at(&peer_urls, scheme, flags)
    }

    pub fn at(peer_urls: &[String], scheme: &str, flags: &[String]) -> Self {
        let mut members = Self { servers: vec![], bucket: tempfile::tempdir().unwrap() };
        let initial: Vec<_> = peer_urls.iter().enumerate().map(|(i, url)| format!("Member-{i}={url}")).collect();
        let initial = format!("--initial-cluster={}", initial.join(","));
        for (i, peer_url) in peer_urls.iter().enumerate() {
            let mut server = member_at(&format!("Member-{i}"), scheme, peer_url, &[&initial]);
            server.options_mut().extra_args.extend_from_slice(flags);
            server.options_mut().env.push(members.storage());
            members.servers.push(server);
        }
        members
    }

    pub fn storage(&self) -> (String, String) {
        ("NETSY_STORAGE_URL".into(), format!("file://{}", self.bucket.path().display()))
    }

    pub fn endpoints(&self) -> String {
        self.servers.iter().map(Server::address).collect::<Vec<_>>().join(",")
    }

    pub async fn start(&mut self) {
        self.servers.iter_mut().for_each(Server::spawn);
        for server in &mut self.servers {
            await_log(server, "ready to serve client requests").await;
        }
    }

    /// Waits until every member serves a read.
    pub async fn await_serving(&self, etcdctl: impl Fn(&str) -> Etcdctl) {
        for server in &self.servers {
            eventually("it serves", || etcdctl(server.address()).try_run(&["get", "ready?"]).ok).await;
        }
    }

    /// Waits until every running member lists this many voters.
    pub async fn await_voters(&self, count: usize) {
        let running = || self.servers.iter().filter(|server| server.process.can_respond());
        eventually(&format!("{count} voters"), || running().all(|server| voters(server) == count)).await;
    }
}

pub fn voters(server: &Server) -> usize {
    voters_in(&server.command(&["member", "list", "--endpoints", server.address()]).unwrap())
}

/// Waits until the member has logged `text` since its latest start.
pub async fn await_log(server: &mut Server, text: &str) {
    eventually(text, || {
        let ended = server.process.exit_status();
        let found = server.log_since_start().contains(text);
        assert!(found || ended.is_none(), "it exited with {ended:?} before it logged {text:?}");
        found
    })
    .await;
}

/// Starts the member and expects it to exit with an error that contains `text`.
pub async fn assert_refused(server: &mut Server, text: &str) {
    server.spawn();
    let status = server.wait_for_exit(PATIENCE).await.expect("it exits");
    assert!(!status.success() && server.log_since_start().contains(text), "{status}, expected {text:?}");
}

/// Changes the bucket of the node's next start to this directory.
pub fn set_store(server: &mut Server, directory: &Path) {
    let env = &mut server.options_mut().env;
    env.retain(|(name, _)| name != "NETSY_STORAGE_URL");
    env.push(("NETSY_STORAGE_URL".into(), format!("file://{}", directory.display())));
}

/// What `message` has between `start` and the next backtick.
pub fn printed_after<'a>(message: &'a str, start: &str) -> &'a str {
    let (_, rest) = message.split_once(start).unwrap_or_else(|| panic!("no {start:?} in {message}"));
    rest.split('`').next().unwrap()
}

/// The arguments of the netsy `command` that `message` advises.
pub fn printed_command<'a>(message: &'a str, command: &'a str) -> Vec<&'a str> {
    let arguments = printed_after(message, &format!("`netsy {command} "));
    [command].into_iter().chain(arguments.split(' ')).collect()
}

/// Starts a stopped cluster whose disks were discarded, and runs the command that its log prints.
pub async fn recover_without_disks(servers: &mut [Server]) {
    servers.iter_mut().for_each(Server::spawn);
    let advice_of =
        |server: &Server| server.log_since_start().lines().find(|line| line.contains(" --confirm ")).map(str::to_owned);
    eventually("the command", || servers.iter().any(|server| advice_of(server).is_some())).await;

    let (server, advice) = servers.iter().find_map(|server| Some((server, advice_of(server)?))).unwrap();
    assert!(advice.contains("writes may be only on those disks"), "{advice}");
    server.command(&[&printed_command(&advice, "recover")[..], &["--endpoints", server.address()]].concat()).unwrap();
    for server in servers {
        server.await_ready().await;
    }
}
