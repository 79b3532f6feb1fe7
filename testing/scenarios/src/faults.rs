//! Injects faults.

use crate::checks;
use crate::migration::{Source, critical_state};
use crate::operator;
use crate::record::Shared;
use crate::scenario::{Fault, MigrationStep, ServerKind};
use crate::setup::Programs;
use crate::upgrade::Upgrade;
use anyhow::{Context, Result, anyhow, bail, ensure};
use netsy_api::etcdserverpb::MoveLeaderRequest;
use netsy_harness::net::Host;
use netsy_harness::proxy::Mode;
use netsy_harness::random::Random;
use netsy_harness::{Cluster, name};
use std::sync::atomic::Ordering;
use std::time::Duration;

/// The timeout of a leadership transfer.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a fault waits for a node to have the role that it targets.
const ROLE_TIMEOUT: Duration = Duration::from_secs(20);
/// How long the workers use both etcd and netsy, at least.
const BOTH_SIDES_MIN: Duration = Duration::from_secs(1);
/// About as long as a fence takes.
const INTERRUPTION_DELAY_MS: u64 = 25;
const INTERRUPTION_MS: u64 = 3_000;
/// The name of the file that fills a disk.
const FILLER: &str = "filler";
const FILL_BYTES: usize = 1 << 20;

/// The fault injector of one run.
pub struct Faults {
    random: Random,
    programs: Programs,
    upgrade: Upgrade,
    /// The nodes that the previous fault targeted.
    last: Vec<usize>,
    fillers: Vec<std::path::PathBuf>,
    /// When `netsy recover` was started.
    pub recovered_at: Option<u64>,
    /// When every disk was discarded at once.
    pub wiped_at: Option<u64>,
    pub source: Option<Source>,
    pub interruptions: Vec<Fault>,
}

impl Faults {
    /// An injector with no faults in force.
    pub fn new(random: Random, programs: &Programs) -> Self {
        Self {
            random,
            programs: programs.clone(),
            upgrade: Upgrade::new(programs),
            last: Vec::new(),
            fillers: Vec::new(),
            recovered_at: None,
            wiped_at: None,
            source: None,
            interruptions: Vec::new(),
        }
    }

    /// Injects a fault and returns its description.
    pub async fn apply(&mut self, cluster: &mut Cluster, fault: &Fault, shared: &Shared) -> Result<String> {
        let struck = match fault {
            Fault::Kill { node }
            | Fault::Stop { node, .. }
            | Fault::Start { node }
            | Fault::Roll { node, .. }
            | Fault::RollbackRefused { node, .. }
            | Fault::Pause { node }
            | Fault::Resume { node }
            | Fault::Wipe { node }
            | Fault::DiskFull { node }
            | Fault::DiskFree { node }
            | Fault::DiskSlow { node, .. }
            | Fault::Clock { node, .. }
            | Fault::Voters { node, .. }
            | Fault::Says { node, .. }
            | Fault::SaysNot { node, .. }
            | Fault::Renew { node, .. }
            | Fault::Recover { node, .. }
            | Fault::SetElections { node, .. }
            | Fault::Isolate { node, .. } => self.nodes(cluster, node, &[]).await?,
            _ => Vec::new(),
        };
        if struck.len() > 1 && matches!(fault, Fault::Kill { .. } | Fault::Wipe { .. }) {
            // Pauses all of them first, or a Primary could be elected between two kills.
            each(&struck, |node| cluster.nodes[node].process.pause())?;
        }
        match fault {
            Fault::Kill { .. } => each(&struck, |node| cluster.nodes[node].process.kill())?,
            Fault::Stop { undone, .. } => {
                // Signals all of them first, as when a machine shuts down.
                each(&struck, |node| cluster.nodes[node].process.terminate())?;
                for node in &struck {
                    cluster.stop(*node, *undone).await?;
                }
            }
            Fault::Start { .. } => {
                for node in &struck {
                    if !cluster.nodes[*node].process.is_running() {
                        cluster.start(*node)?;
                    }
                }
            }
            Fault::Roll { to, level_max, .. } => self.upgrade.roll(cluster, &struck, *to, *level_max).await?,
            Fault::RollbackRefused { to, text, .. } => {
                self.upgrade.rollback_refused(cluster, &struck, *to, text).await?
            }
            Fault::Upgraded { level, within } => self.upgrade.completes(cluster, *level, *within).await?,
            Fault::Pause { .. } => each(&struck, |node| cluster.nodes[node].process.pause())?,
            Fault::Resume { .. } => each(&struck, |node| cluster.nodes[node].process.resume())?,
            Fault::Wipe { .. } => {
                if struck.len() == cluster.nodes.len() {
                    self.wiped_at = Some(shared.now());
                }
                each(&struck, |node| cluster.wipe(node))?;
            }
            Fault::Isolate { clients, .. } => {
                for node in &struck {
                    let others = (0..cluster.nodes.len()).filter(|other| !struck.contains(other)).map(Host::Node);
                    let mut hosts: Vec<Host> = others.chain([Host::Store]).collect();
                    hosts.extend(clients.then_some(Host::Clients));
                    for place in hosts {
                        cluster.net.cut(Host::Node(*node), place)?;
                        cluster.net.cut(place, Host::Node(*node))?;
                    }
                }
            }
            Fault::Cut { from, to, both } => {
                let from_nodes = self.hosts(cluster, from, &[]).await?;
                let to_nodes = self.hosts(cluster, to, &from_nodes).await?;
                for (from, to) in from_nodes.iter().flat_map(|from| to_nodes.iter().map(move |to| (*from, *to))) {
                    cluster.net.cut(from, to)?;
                    if *both {
                        cluster.net.cut(to, from)?;
                    }
                }
                return Ok(format!("{fault:?}: {from_nodes:?}, {to_nodes:?}"));
            }
            Fault::Migrate { step } => {
                self.interrupt(cluster, *step, shared).await?;
                self.source()?.complete(cluster, *step).await?;
                shared.targets.lock().start = 0;
            }
            Fault::CutoverRefused { text } => {
                let outcome = self.source()?.command(cluster, MigrationStep::Cutover).await;
                ensure!(outcome.as_ref().is_err_and(|error| error.to_string().contains(text)), "{outcome:?}");
            }
            Fault::Repoint => {
                tokio::time::sleep(BOTH_SIDES_MIN).await;
                shared.targets.lock().end = cluster.nodes.len();
            }
            Fault::KillEtcd { members } => {
                self.source()?.etcd.nodes.iter_mut().take(*members).try_for_each(|member| member.process.kill())?
            }
            Fault::PauseEtcd { members } => {
                self.source()?.etcd.nodes.iter_mut().take(*members).try_for_each(|member| member.process.pause())?
            }
            Fault::Heal => cluster.net.heal()?,
            Fault::DiskFull { .. } => {
                for node in &struck {
                    self.fillers.push(fill(&cluster.nodes[*node].data_dir().join(FILLER))?);
                }
            }
            Fault::DiskFree { .. } => self.free()?,
            Fault::DiskSlow { ms, .. } => each(&struck, |node| {
                let shim = cluster.nodes[node].shim.as_mut().context("no library is preloaded")?;
                shim.set_fsync_delay(*ms)
            })?,
            Fault::Clock { seconds, .. } => each(&struck, |node| {
                let shim = cluster.nodes[node].shim.as_mut().context("no library is preloaded")?;
                shim.set_clock_offset(*seconds)
            })?,
            Fault::StoreDown => cluster.store.set(Mode::Refuse)?,
            Fault::StoreHangs => cluster.store.set(Mode::Hang)?,
            Fault::StoreSlow { ms } => cluster.store.set(Mode::Slow(Duration::from_millis(*ms)))?,
            Fault::StoreFails { percent } => cluster.store.fail(*percent)?,
            Fault::StoreThrottles => cluster.store.throttle()?,
            Fault::StoreOk => cluster.store.heal(),
            Fault::MovePrimary { apart, to } => return self.move_primary(cluster, *apart, to.as_deref()).await,
            Fault::Cure => self.cure(cluster)?,
            Fault::Rest => shared.paused.store(true, Ordering::SeqCst),
            Fault::Work => shared.paused.store(false, Ordering::SeqCst),
            Fault::Recover { lost, .. } => {
                let lost = self.nodes(cluster, lost, &[]).await?;
                let at = *struck.first().context("nobody to ask")?;
                self.recovered_at = Some(shared.now());
                operator::recover(cluster, &self.programs.netsy, at, &lost).await?;
            }
            Fault::SetElections { to, .. } => {
                let endpoint = cluster.nodes[*struck.first().context("no node is selected")?].view.address.to_string();
                let args = ["cluster", "set", "--elections", to, "--endpoints", &endpoint].map(str::to_owned);
                operator::run(&self.programs.netsy, &args).await?;
            }
            Fault::Voters { within, .. } => checks::voters(cluster, &struck, *within).await?,
            Fault::Says { place, text, within, .. } => {
                checks::await_text(cluster, &struck, place, text, *within).await?
            }
            Fault::SaysNot { place, text, .. } => checks::assert_no_text(cluster, &struck, place, text).await?,
            Fault::Renew { within, .. } => {
                crate::connection::renew(cluster, &struck, Duration::from_secs_f64(*within)).await?
            }
            Fault::Serves { within } => return checks::serves(shared, *within).await,
            Fault::Halted { seconds } => checks::halted(shared, *seconds).await?,
        }
        let names: Vec<String> = struck.iter().map(|node| name(*node)).collect();
        if !struck.is_empty() {
            self.last = struck;
        }
        Ok(format!("{fault:?} {}", names.join(" ")))
    }

    fn source(&mut self) -> Result<&mut Source> {
        self.source.as_mut().context("the scenario lacks from_etcd")
    }

    /// Starts a step of the migration, and injects one of the interruptions at its most delicate point.
    async fn interrupt(&mut self, cluster: &mut Cluster, step: MigrationStep, shared: &Shared) -> Result<()> {
        if self.interruptions.is_empty() {
            return Ok(());
        }
        let fault = self.interruptions[self.random.below(self.interruptions.len() as u64) as usize].clone();
        let reach = async {
            loop {
                self.last = self.nodes(cluster, "primary", &[]).await?;
                let command = self.source()?.command(cluster, step);
                // Kills the command, which the cluster must not need.
                tokio::select! {
                    biased;
                    () = critical_state(cluster, self.last[0], step) => return anyhow::Ok(()),
                    outcome = command => if outcome.is_ok() { return Ok(()) },
                }
            }
        };
        tokio::time::timeout(3 * ROLE_TIMEOUT, reach).await.context("the step is always refused")??;
        tokio::time::sleep(Duration::from_millis(self.random.below(INTERRUPTION_DELAY_MS))).await;
        println!("               interrupted by {}", Box::pin(self.apply(cluster, &fault, shared)).await?);
        tokio::time::sleep(Duration::from_millis(self.random.below(INTERRUPTION_MS))).await;
        self.cure(cluster)
    }

    /// Ends all faults and starts every stopped node.
    pub fn cure(&mut self, cluster: &mut Cluster) -> Result<()> {
        cluster.net.heal()?;
        cluster.store.heal();
        self.source.iter_mut().try_for_each(Source::cure)?;
        self.free()?;
        for node in 0..cluster.nodes.len() {
            let one = &mut cluster.nodes[node];
            one.process.resume()?;
            if let Some(shim) = &mut one.shim {
                shim.set_fsync_delay(0)?;
                shim.set_clock_offset(0.0)?;
            }
            if !one.process.is_running() {
                cluster.start(node)?;
            }
        }
        Ok(())
    }

    fn free(&mut self) -> Result<()> {
        for filler in std::mem::take(&mut self.fillers) {
            match std::fs::remove_file(&filler) {
                Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                    return Err(error).with_context(|| format!("remove {}", filler.display()));
                }
                _ => {}
            }
        }
        Ok(())
    }

    async fn hosts(&mut self, cluster: &mut Cluster, who: &str, named: &[Host]) -> Result<Vec<Host>> {
        match who {
            "store" => Ok(vec![Host::Store]),
            "clients" => Ok(vec![Host::Clients]),
            who => {
                let nodes = self.nodes(cluster, who, named).await?;
                self.last.clone_from(&nodes);
                Ok(nodes.into_iter().map(Host::Node).collect())
            }
        }
    }

    /// Resolves a [`NodeSelector`](crate::scenario::NodeSelector) to node indexes.
    pub async fn nodes(&mut self, cluster: &mut Cluster, who: &str, named: &[Host]) -> Result<Vec<usize>> {
        let mut all = Vec::new();
        for who in who.split('+') {
            all.extend(self.select(cluster, who, named).await?);
        }
        all.sort_unstable();
        all.dedup();
        Ok(all)
    }

    async fn select(&mut self, cluster: &mut Cluster, who: &str, named: &[Host]) -> Result<Vec<usize>> {
        let all = 0..cluster.nodes.len();
        let mut any = |of: Vec<usize>| -> Result<Vec<usize>> {
            ensure!(!of.is_empty(), "there is no node that is {who:?}");
            Ok(vec![of[self.random.below(of.len() as u64) as usize]])
        };
        Ok(match who {
            "all" => all.collect(),
            "none" => Vec::new(),
            "last" => self.last.clone(),
            "rest" => all.filter(|node| !named.contains(&Host::Node(*node))).collect(),
            "stopped" => all.filter(|node| !cluster.nodes[*node].process.is_running()).collect(),
            "any" => {
                let running = all.filter(|node| cluster.nodes[*node].process.is_running()).collect();
                any(running)?
            }
            "primary" => vec![primary(cluster).await?],
            "replica" => {
                let primary = primary(cluster).await?;
                let others = all.filter(|node| *node != primary && cluster.nodes[*node].process.is_running()).collect();
                any(others)?
            }
            "replicas" => {
                let primary = primary(cluster).await?;
                all.filter(|node| *node != primary && cluster.nodes[*node].process.is_running()).collect()
            }
            // etcd has no separate Elector, so this means its leader.
            "elector" if cluster.kind == ServerKind::Etcd => vec![primary(cluster).await?],
            "elector" => vec![cluster.elector().context("nobody holds the elector lock, or it cannot be read")?],
            who => {
                let number = who.strip_prefix('n').and_then(|number| number.parse::<usize>().ok());
                let number = number.filter(|number| (1..=cluster.nodes.len()).contains(number));
                vec![number.ok_or_else(|| anyhow!("{who:?} is nobody"))? - 1]
            }
        })
    }

    async fn move_primary(&mut self, cluster: &mut Cluster, apart: bool, to: Option<&str>) -> Result<String> {
        let from = primary(cluster).await?;
        if apart && cluster.kind == ServerKind::Netsy && cluster.elector() != Some(from) {
            return Ok(format!("{} is Primary and not the Elector", name(from)));
        }
        let wanted = match to {
            Some(to) => self.nodes(cluster, to, &[]).await?,
            None => (0..cluster.nodes.len()).collect(),
        };
        if wanted == [from] {
            return Ok(format!("{} is Primary", name(from)));
        }
        let others: Vec<usize> =
            wanted.into_iter().filter(|node| *node != from && cluster.nodes[*node].process.is_running()).collect();
        ensure!(!others.is_empty(), "there is no other node to be Primary");
        let to = others[self.random.below(others.len() as u64) as usize];
        // The transfer is refused while a recently started node is not a voter yet. The Primary may also change
        // meanwhile.
        let (start, mut asked) = (std::time::Instant::now(), from);
        loop {
            match transfer_leadership(cluster, asked, to).await {
                Ok(()) => break,
                Err(_) if start.elapsed() < ROLE_TIMEOUT => tokio::time::sleep(Duration::from_millis(100)).await,
                Err(error) => return Err(error),
            }
            asked = primary(cluster).await?;
        }
        self.last = vec![from];
        Ok(format!("MovePrimary {} to {}", name(from), name(to)))
    }
}

/// Waits until a node reports that it is Primary, and returns it.
pub async fn primary(cluster: &Cluster) -> Result<usize> {
    let start = std::time::Instant::now();
    loop {
        if let Some(primary) = cluster.primary().await {
            return Ok(primary);
        }
        ensure!(start.elapsed() < ROLE_TIMEOUT, "no node says that it is Primary");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Transfers leadership with etcd's MoveLeader.
pub async fn transfer_leadership(cluster: &Cluster, from: usize, to: usize) -> Result<()> {
    let asked = async {
        let client = crate::connection::connect(cluster.nodes[to].view.address).await?;
        let target_id = client.status().await?.header.context("a status without a header")?.member_id;
        let client = crate::connection::connect(cluster.nodes[from].view.address).await?;
        client.maintenance().move_leader(MoveLeaderRequest { target_id }).await?;
        anyhow::Ok(())
    };
    match tokio::time::timeout(TRANSFER_TIMEOUT, asked).await {
        Ok(done) => done.context("MoveLeader"),
        Err(_) => bail!("MoveLeader took more than {TRANSFER_TIMEOUT:?}"),
    }
}

fn each(nodes: &[usize], mut act: impl FnMut(usize) -> Result<()>) -> Result<()> {
    nodes.iter().try_for_each(|node| act(*node))
}

/// Writes until the disk is full.
fn fill(path: &std::path::Path) -> Result<std::path::PathBuf> {
    use std::io::Write;
    let mut file = std::fs::OpenOptions::new().create(true).append(true).open(path)?;
    let mut piece = vec![0; FILL_BYTES];
    loop {
        match file.write_all(&piece) {
            Ok(()) => {}
            Err(error) if error.kind() == std::io::ErrorKind::StorageFull => {
                if piece.len() == 1 {
                    return Ok(path.to_owned());
                }
                piece.truncate(piece.len() / 2);
            }
            Err(error) => return Err(error).with_context(|| format!("fill {}", path.display())),
        }
    }
}
