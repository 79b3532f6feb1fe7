//! Servers that the load generator starts and stops itself.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow};
use netsy_harness::ports::free_ports;
use netsy_harness::{Directory, Process};

use crate::target::Target;

/// How long a server may take to end when told to, and to serve after its start.
const STOP_MAX: Duration = Duration::from_secs(60);
const START_MAX: Duration = Duration::from_secs(300);
const CONFIG_FILE: &str = "config.jsonc";

/// A command line with places to fill in: `{data}` an empty folder, `{client}`, `{peer}` and
/// `{health}` free ports of 127.0.0.1, `{config}` a file made of `config` in the same way.
/// Words are split at white space; no shell reads them.
#[derive(Clone, Debug)]
pub struct Template {
    pub name: String,
    pub command: String,
    pub config: Option<String>,
}

pub struct Server {
    template: Template,
    process: Process,
    data: Directory,
    ports: [u16; 3],
}

impl Template {
    /// etcd as one member, with room enough for the loads and quiet about slow requests.
    pub fn etcd(program: &Path) -> Template {
        let command = format!(
            "{} --name=default --data-dir={{data}}/etcd --log-level=error --quota-backend-bytes=8589934592 \
             --listen-client-urls=http://127.0.0.1:{{client}} --advertise-client-urls=http://127.0.0.1:{{client}} \
             --listen-peer-urls=http://127.0.0.1:{{peer}} --initial-advertise-peer-urls=http://127.0.0.1:{{peer}} \
             --initial-cluster=default=http://127.0.0.1:{{peer}}",
            program.display()
        );
        Template { name: "etcd".into(), command, config: None }
    }

    fn fill(&self, text: &str, data: &Path, ports: [u16; 3]) -> String {
        let mut text = text.replace("{data}", &data.display().to_string());
        text = text.replace("{config}", &data.join(CONFIG_FILE).display().to_string());
        for (place, port) in ["{client}", "{peer}", "{health}"].iter().zip(ports) {
            text = text.replace(place, &port.to_string());
        }
        text
    }
}

impl Server {
    /// A server over a new folder below `root`, not started yet.
    pub fn new(template: &Template, root: &Path) -> Result<Server> {
        let ports = [(); 3].map(|()| free_ports(1));
        let mut data = Directory::temporary_in(root)?;
        if std::env::var_os("NETSY_BENCH_KEEP").is_some() {
            data.keep();
        }
        if let Some(config) = &template.config {
            std::fs::write(data.path().join(CONFIG_FILE), template.fill(config, data.path(), ports))?;
        }
        let process = Process::new(&template.name, data.path().join("output.log"));
        Ok(Server { template: template.clone(), process, data, ports })
    }

    pub fn name(&self) -> &str {
        &self.template.name
    }

    /// Starts the program and waits for its first answer; returns how long that took.
    pub fn start(&mut self) -> Result<Duration> {
        let line = self.template.fill(&self.template.command, self.data.path(), self.ports);
        let mut words = line.split_ascii_whitespace();
        let program = words.next().with_context(|| format!("the command of {} is empty", self.name()))?;
        let since = Instant::now();
        self.process.start(Command::new(program).args(words))?;
        let answered = self.target()?.first_answer(since, START_MAX);
        answered.map_err(|e| anyhow!("{e:#}\nit was started by: {line}\n{}", self.process.log_tail()))
    }

    pub fn target(&self) -> Result<Target> {
        let pid = self.process.pid().with_context(|| format!("{} is not running", self.name()))?;
        Ok(Target::new(self.name(), SocketAddr::from((Ipv4Addr::LOCALHOST, self.ports[0])), vec![pid]))
    }

    /// Asks it to end and waits; a server that does not is killed, and that is an error.
    pub fn stop(&mut self) -> Result<()> {
        if self.process.pid().is_some() {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build()?;
            runtime.block_on(self.process.stop(STOP_MAX))?;
        }
        Ok(())
    }
}
