//! The etcd that a scenario migrates from, and the operator's steps.
//!
//! It has three members with TLS and authentication, at the store's address: a cut from `store` is a cut from etcd.

use crate::connection::connect;
use crate::operator;
use crate::scenario::MigrationStep;
use crate::setup::Programs;
use anyhow::{Context, Result, bail, ensure};
use netsy_api::etcdserverpb as pb;
use netsy_clients::auth_client::AuthClient;
use netsy_harness::net::{Host, Net};
use netsy_harness::{Cluster, Directory, Kind, Spec, Store, name, ops};
use std::path::PathBuf;
use std::time::{Duration, Instant};

const PASSWORD: &str = "root-password";
/// Covers an election on each side, and connections that a partition left behind.
const COMPLETE_WITHIN: Duration = Duration::from_secs(90);
const RETRY_PAUSE: Duration = Duration::from_millis(300);

pub struct Source {
    pub etcd: Cluster,
    netsy: PathBuf,
}

impl Source {
    /// Starts etcd, and gives its credentials to the nodes of `cluster`, which have not started yet.
    pub async fn start(cluster: &mut Cluster, programs: &Programs) -> Result<Self> {
        let [ca, cert, key] = cluster.certificates.as_ref().context("from_etcd needs tls")?.client();
        let mut spec = Spec::new(Kind::Etcd, &programs.etcd, 3);
        (spec.tls, spec.certs_binary, spec.ca) = (true, Some(programs.netsy.clone()), Some(ca.clone()));
        spec.options.extra_args.push("--bcrypt-cost=4".to_owned());
        let directory = Directory::at(&cluster.directory().join("etcd"))?;
        let (net, unused) = (Net::at(cluster.net.address(Host::Store)), Store::File(directory.path().to_owned()));
        let mut etcd = Cluster::new(&spec, directory, net, unused)?;
        // Its members dial each other from the bridge's first address, and check that.
        let hosts = [Host::Store, Host::Clients].map(|host| cluster.net.address(host));
        let certificates = etcd.certificates.as_ref().context("etcd has no certificates")?;
        (0..spec.nodes).try_for_each(|member| certificates.issue_for(&name(member), &hosts))?;
        etcd.start_all().await?;
        enable_auth(&etcd).await?;

        let password = cluster.directory().join("password");
        std::fs::write(&password, format!("{PASSWORD}\n"))?;
        let variables =
            [("CACERT", ca), ("CERT", cert), ("KEY", key), ("USER", "root".into()), ("PASSWORD_FILE", password)];
        let variables = variables.map(|(name, value)| (format!("NETSY_MIGRATE_{name}"), value.display().to_string()));
        let urls = etcd.nodes.iter().map(|node| node.url()).collect::<Vec<_>>().join(",");
        for node in &mut cluster.nodes {
            node.options_mut().env.extend(variables.clone());
            node.options_mut().env.push(("NETSY_MIGRATE_URLS".to_owned(), urls.clone()));
        }
        Ok(Self { etcd, netsy: programs.netsy.clone() })
    }

    /// Runs the step's command. Dropping the future kills it.
    pub fn command(&self, cluster: &Cluster, step: MigrationStep) -> impl Future<Output = Result<String>> + use<> {
        let urls = |cluster: &Cluster| cluster.nodes.iter().map(|node| node.url()).collect::<Vec<_>>().join(",");
        let words = match step {
            MigrationStep::Follow => format!("migrate follow --from={}", urls(&self.etcd)),
            MigrationStep::Cutover => "migrate cutover --yes --quiet-period=500ms".to_owned(),
        };
        let mut args: Vec<_> =
            words.split(' ').map(str::to_owned).chain([format!("--endpoints={}", urls(cluster))]).collect();
        let files = cluster.certificates.iter().flat_map(|certificates| certificates.operator());
        args.extend(
            ["cacert", "cert", "key"].iter().zip(files).map(|(flag, file)| format!("--{flag}={}", file.display())),
        );
        let netsy = self.netsy.clone();
        async move { operator::run(&netsy, &args).await }
    }

    /// Repeats the step's command until it succeeds, as an operator would.
    pub async fn complete(&mut self, cluster: &Cluster, step: MigrationStep) -> Result<()> {
        let start = Instant::now();
        let output = loop {
            match self.command(cluster, step).await {
                Ok(output) => break output,
                Err(error) if start.elapsed() > COMPLETE_WITHIN => return Err(error),
                Err(error) => {
                    println!("               again after: {}", error.to_string().lines().last().unwrap_or_default())
                }
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        };
        if step == MigrationStep::Cutover {
            self.check_fenced(&output).await?;
        }
        Ok(())
    }

    /// Every member must refuse writes, and be at the revision from which netsy continued.
    async fn check_fenced(&mut self, output: &str) -> Result<()> {
        for member in 0..self.etcd.nodes.len() {
            self.etcd.ready(member).await?;
            let client = connect(self.etcd.nodes[member].view.address).await?;
            match client.try_put(ops::put("fenced", "no")).await {
                Err(status) if status.code() == tonic::Code::DataLoss => {}
                other => bail!("after the cutover, a put at etcd's {} gave {other:?}", name(member)),
            }
            let revision = client.revision().await;
            ensure!(output.contains(&format!("fenced at revision {revision}\n")), "etcd is at {revision}: {output}");
        }
        Ok(())
    }

    pub fn cure(&mut self) -> Result<()> {
        for member in &mut self.etcd.nodes {
            member.process.resume()?;
            if !member.is_running() {
                member.try_spawn()?;
            }
        }
        Ok(())
    }
}

/// netsy logs in as `root`, and the clients' certificate names `tests`.
async fn enable_auth(etcd: &Cluster) -> Result<()> {
    let mut auth = AuthClient::new(connect(etcd.nodes[0].view.address).await?.channel());
    auth.role_add(pb::AuthRoleAddRequest { name: "root".into() }).await?;
    for user in ["root", "tests"] {
        auth.user_add(pb::AuthUserAddRequest { name: user.into(), password: PASSWORD.into(), ..Default::default() })
            .await?;
        auth.user_grant_role(pb::AuthUserGrantRoleRequest { user: user.into(), role: "root".into() }).await?;
    }
    auth.auth_enable(pb::AuthEnableRequest {}).await?;
    Ok(())
}

/// Resolves once `node` has logged the state in which `step` is most delicate.
pub async fn critical_state(cluster: &Cluster, node: usize, step: MigrationStep) {
    let state = if step == MigrationStep::Follow { "copying" } else { "fencing" };
    let count = || cluster.nodes[node].process.log_since_start().matches(state).count();
    let before = count();
    while count() == before {
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
}
