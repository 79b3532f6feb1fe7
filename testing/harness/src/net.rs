//! A cluster's network. With isolation, each node has its own address and network namespace, so that links can be cut,
//! also in one direction. Without it, everything is on 127.0.0.1.
//!
//! Addresses are loopback addresses even between namespaces (`route_localnet`), so that nodes without TLS accept them.
//! A cut is a wrong permanent neighbour entry at the sender, which drops packets as a dead switch would.
//! The namespaces are anonymous and disappear with their processes.

#![allow(unsafe_code, reason = "creates and enters namespaces")]

use anyhow::{Context, Result, bail};
use std::fs::File;
use std::net::Ipv4Addr;
use std::os::fd::AsRawFd;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::sync::Arc;

/// One end of a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Host {
    /// This process.
    Clients,
    /// A node, numbered from 0.
    Node(usize),
    /// The object store.
    Store,
}

/// Whether this process has its own namespaces.
#[derive(Clone, Debug)]
pub enum Isolation {
    /// Its own network and mount namespaces.
    Own,
    /// It has neither, for this reason.
    None(String),
}

/// Everything that a cluster does in its namespaces. A container may allow only some of it.
const TRIAL: &str = "mount --make-rprivate /; mount -t tmpfs tmpfs /tmp; \
     echo 1 >/proc/sys/net/ipv4/conf/all/route_localnet; \
     ip link add hub type bridge; ip link add n0 type veth peer name e0";

/// Moves this process to new network and mount namespaces. Call it before starting any thread.
pub fn isolate() -> Isolation {
    // unshare cannot be undone, so a child process tries first.
    for program in ["ip", "mount", "unshare"] {
        if !on_path(program) {
            return Isolation::None(format!("no namespaces: there is no program {program:?}"));
        }
    }
    if let Err(error) = run(None, "unshare", &["--net", "--mount", "sh", "-ec", TRIAL]) {
        return Isolation::None(format!("no namespaces: {error:#}").replace('\n', " "));
    }
    // SAFETY: unshare takes flags only; no other thread runs yet.
    if unsafe { libc::unshare(libc::CLONE_NEWNET | libc::CLONE_NEWNS) } != 0 {
        return Isolation::None(format!("no namespaces: {}", std::io::Error::last_os_error()));
    }
    let prepared = run(None, "mount", &["--make-rprivate", "/"]).and_then(|()| prepare()).and_then(|()| loopback(None));
    match prepared {
        Ok(()) => Isolation::Own,
        Err(error) => {
            eprintln!("cannot set up the namespaces: {error:#}");
            std::process::exit(1)
        }
    }
}

fn on_path(program: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path).any(|directory| directory.join(program).is_file())
}

/// Routes loopback addresses in the calling thread's namespace.
fn prepare() -> Result<()> {
    for of in ["all", "default"] {
        let path = format!("/proc/sys/net/ipv4/conf/{of}/route_localnet");
        std::fs::write(&path, "1").with_context(|| format!("write {path}"))?;
    }
    Ok(())
}

/// Makes only 127.0.0.1 local to this namespace, so that the other loopback addresses are routed.
fn loopback(namespace: Option<&File>) -> Result<()> {
    ip(namespace, "link set lo up")?;
    ip(namespace, "route del local 127.0.0.0/8 dev lo table local")
}

fn run(namespace: Option<&File>, program: &str, args: &[&str]) -> Result<()> {
    let mut command = Command::new(program);
    command.args(args);
    if let Some(namespace) = namespace {
        enter(&mut command, namespace);
    }
    let output = command.output().with_context(|| format!("run {program} {args:?}"))?;
    if !output.status.success() {
        bail!("{program} {} ended with {}: {}", args.join(" "), output.status, String::from_utf8_lossy(&output.stderr));
    }
    Ok(())
}

fn ip(namespace: Option<&File>, args: &str) -> Result<()> {
    run(namespace, "ip", &args.split_ascii_whitespace().collect::<Vec<_>>())
}

pub(crate) fn enter(command: &mut Command, namespace: &File) {
    let file = namespace.as_raw_fd();
    // SAFETY: setns is async-signal-safe; the file stays open in `Net`, which outlives the start of the command.
    unsafe {
        command.pre_exec(move || match libc::setns(file, libc::CLONE_NEWNET) {
            0 => Ok(()),
            _ => Err(std::io::Error::last_os_error()),
        });
    }
}

/// Creates an empty network namespace.
fn namespace() -> Result<File> {
    let made = std::thread::spawn(|| {
        // SAFETY: unshare takes flags only, and concerns this thread alone, which ends here.
        if unsafe { libc::unshare(libc::CLONE_NEWNET) } != 0 {
            bail!("a network namespace: {}", std::io::Error::last_os_error());
        }
        prepare()?;
        File::open("/proc/thread-self/ns/net").context("open the namespace")
    });
    made.join().map_err(|_| anyhow::anyhow!("the thread that makes a namespace panicked"))?
}

/// The hosts of a cluster and the links between them.
pub struct Net {
    isolation: Isolation,
    /// The address of every host without isolation.
    shared_address: Ipv4Addr,
    /// One per node; empty without isolation.
    namespaces: Vec<Arc<File>>,
    cuts: Vec<(Host, Host)>,
    unplugged: Vec<usize>,
}

/// A MAC address that no host has.
const BLACK_HOLE: &str = "02:00:00:00:00:01";

impl Net {
    /// The machine's own loopback interface.
    pub fn loopback() -> Self {
        Self::empty(Isolation::None("the cluster is on the machine's loopback interface".to_owned()))
    }

    /// All hosts at one address that this process already has.
    pub fn at(address: Ipv4Addr) -> Self {
        let mut net = Self::loopback();
        net.shared_address = address;
        net
    }

    fn empty(isolation: Isolation) -> Self {
        Self {
            isolation,
            shared_address: Ipv4Addr::LOCALHOST,
            namespaces: Vec::new(),
            cuts: Vec::new(),
            unplugged: Vec::new(),
        }
    }

    /// A network for this many nodes. An isolated process can have one at a time.
    pub fn new(isolation: &Isolation, nodes: usize) -> Result<Self> {
        let mut net = Self::empty(isolation.clone());
        if let Isolation::None(_) = isolation {
            return Ok(net);
        }
        ip(None, "link add hub type bridge")?;
        for host in [Host::Clients, Host::Store] {
            ip(None, &format!("addr add {}/16 dev hub", net.address(host)))?;
        }
        ip(None, "link set hub up")?;
        for node in 0..nodes {
            let namespace = namespace()?;
            let path = format!("/proc/{}/fd/{}", std::process::id(), namespace.as_raw_fd());
            ip(None, &format!("link add n{node} type veth peer name e0 netns {path}"))?;
            ip(None, &format!("link set n{node} master hub up"))?;
            let inside = Some(&namespace);
            loopback(inside)?;
            ip(inside, &format!("addr add {}/16 dev e0", net.address(Host::Node(node))))?;
            ip(inside, "link set e0 up")?;
            net.namespaces.push(Arc::new(namespace));
        }
        Ok(net)
    }

    pub(crate) fn require_isolation(&self) -> Result<()> {
        match &self.isolation {
            Isolation::Own => Ok(()),
            Isolation::None(why) => bail!("this needs namespaces: {why}"),
        }
    }

    pub fn address(&self, host: Host) -> Ipv4Addr {
        let last = match host {
            _ if matches!(self.isolation, Isolation::None(_)) => return self.shared_address,
            Host::Clients => 1,
            Host::Store => 2,
            Host::Node(node) => 10 + node as u8,
        };
        Ipv4Addr::new(127, 77, 0, last)
    }

    pub(crate) fn namespace(&self, node: usize) -> Option<Arc<File>> {
        self.namespaces.get(node).cloned()
    }

    /// Drops what `from` sends to `to`.
    pub fn cut(&mut self, from: Host, to: Host) -> Result<()> {
        self.require_isolation()?;
        // The store shares the clients' namespace. It only responds, so cutting its requests is enough.
        if from == Host::Store || from == to || self.cuts.contains(&(from, to)) {
            return Ok(());
        }
        let (namespace, device) = self.sender(from)?;
        ip(namespace, &format!("neigh replace {} lladdr {BLACK_HOLE} dev {device} nud permanent", self.address(to)))?;
        self.cuts.push((from, to));
        Ok(())
    }

    /// Takes the node's link down.
    pub fn unplug(&mut self, node: usize) -> Result<()> {
        self.require_isolation()?;
        self.unplugged.push(node);
        ip(None, &format!("link set n{node} down"))
    }

    fn sender(&self, from: Host) -> Result<(Option<&File>, &'static str)> {
        match from {
            Host::Node(node) => Ok((Some(self.namespaces.get(node).context("no such node")?), "e0")),
            Host::Clients | Host::Store => Ok((None, "hub")),
        }
    }

    /// Restores all links.
    pub fn heal(&mut self) -> Result<()> {
        for node in std::mem::take(&mut self.unplugged) {
            ip(None, &format!("link set n{node} up"))?;
        }
        for (from, to) in std::mem::take(&mut self.cuts) {
            let (namespace, device) = self.sender(from)?;
            let to = self.address(to);
            // The same sender and address may be listed twice, so recreate the entry before deleting it.
            ip(namespace, &format!("neigh replace {to} lladdr {BLACK_HOLE} dev {device} nud stale"))?;
            ip(namespace, &format!("neigh del {to} dev {device}"))?;
        }
        Ok(())
    }
}

impl Drop for Net {
    fn drop(&mut self) {
        if let Isolation::None(_) = self.isolation {
            return;
        }
        let nodes = (0..self.namespaces.len()).map(|node| format!("n{node}"));
        for device in nodes.chain(["hub".to_owned()]) {
            // A failure matters only to this process's next cluster, which reports it.
            let _ = ip(None, &format!("link del {device}"));
        }
    }
}
