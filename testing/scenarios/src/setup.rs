//! The harness cluster that a scenario describes.

use crate::connection::Files;
use crate::scenario::{Build, Fault, Scenario, ServerKind};
use anyhow::{Context, Result};
use netsy_harness::net::{Host, Isolation, Net};
use netsy_harness::{Cluster, Directory, Spec, Store};
use std::path::{Path, PathBuf};

/// The binaries under test.
#[derive(Clone, Debug)]
pub struct Programs {
    pub netsy: PathBuf,
    pub etcd: PathBuf,
    /// The releases of netsy, for upgrade scenarios. Each path ends in its commit.
    pub released: Vec<PathBuf>,
}

impl Programs {
    /// The netsy binary of that build.
    pub fn of(&self, build: Build) -> Result<&Path> {
        let commit = match build {
            Build::Current => return Ok(&self.netsy),
            Build::Commit3f5bb890 => "3f5bb890",
        };
        let release = self.released.iter().find(|path| path.to_string_lossy().ends_with(commit));
        release.map(PathBuf::as_path).with_context(|| {
            format!("no binary of release {commit}: set NETSY_RELEASED_BIN to what scripts/build-released prints")
        })
    }
}

/// Starts the store and prepares the nodes. With TLS, this process connects as the cluster's operator from now on.
pub async fn cluster(
    kind: ServerKind,
    programs: &Programs,
    scenario: &Scenario,
    isolation: &Isolation,
    data_root: &Path,
) -> Result<Cluster> {
    let binary = if kind == ServerKind::Etcd { &programs.etcd } else { programs.of(scenario.build)? };
    let mut spec = Spec {
        config: scenario.config.clone(),
        tls: scenario.tls,
        disk_mib: scenario.disk_mib,
        shim: scenario.all_faults().any(Fault::needs_shim),
        ..Spec::new(kind, binary, scenario.nodes)
    };
    // By default only clients compact, so that the history contains every compaction.
    if spec.config["compaction_interval"].is_null() {
        spec.config["compaction_interval"] = "0s".into();
    }
    if kind == ServerKind::Etcd {
        spec.options.progress_interval = Some("1s");
        spec.options.quota_bytes = Some(8 << 30);
    } else if scenario.store_latency_ms > 0 {
        spec.options.env.push(("NETSY_TEST_STORE_LATENCY".into(), format!("{}ms", scenario.store_latency_ms)));
    }
    let directory = Directory::temporary_in(data_root)?;
    let net = Net::new(isolation, scenario.nodes)?;
    let store = Store::start(scenario.store, (net.address(Host::Store), 0).into(), directory.path()).await?;
    let cluster = Cluster::new(&spec, directory, net, store)?;
    if let Some(certificates) = &cluster.certificates {
        let [cacert, cert, key] = certificates.operator();
        Files { cacert, cert, key }.install()?;
    }
    Ok(cluster)
}
