//! Everything that a member's flags, variables and files of settings decide.
//!
//! A start, `netsy config check` and a running member's rehearsal all validate through [`Settings::read`], so they
//! cannot disagree.

use super::cluster::{Cluster, Sources};
use super::flags::Flags;
use super::member::Member;
use super::security::{self, TlsPlan};
use super::{check_server_variables, check_unsupported, endpoints, feature_level_max, guards, logging};
use crate::command::run_node;
use crate::input;
use crate::logs::LogArgs;
use anyhow::anyhow;
use netsy_api::ids::ClusterIdentity;
use netsy_bucket::control::feature_level::FeatureLevel;
use netsy_server::Options;

pub struct Settings {
    /// With the variables and `--config-file` applied.
    pub flags: Flags,
    pub member: Member,
    pub cluster: Cluster,
    pub client_tls: Option<TlsPlan>,
    pub peer_tls: Option<TlsPlan>,
    pub endpoints: endpoints::Shared,
    pub options: Options,
    pub feature_level_max: FeatureLevel,
    pub resume_cluster: Option<ClusterIdentity>,
    /// `NETSY_PEERS`.
    pub peers: Vec<String>,
    pub log: LogArgs,
}

impl Settings {
    /// Completes the `command_line` from the environment, and validates the result. Writes nothing, logs nothing and
    /// loads no certificate.
    pub fn read(command_line: Flags, sources: &Sources, warnings: &mut Vec<String>) -> anyhow::Result<Self> {
        let flags = command_line.complete(&input::variables().collect::<Vec<_>>(), warnings)?;
        check_unsupported(&flags, warnings)?;
        check_server_variables(warnings)?;

        let member = Member::new(&flags)?;
        input::refuse_comment("--data-dir", &member.data_dir.to_string_lossy())?;
        let mut cluster = Cluster::new(&flags, &member, sources, warnings)?;
        cluster.config.storage.extra_latency = run_node::store_latency_from_environment()?;

        let client_tls = TlsPlan::for_clients(&flags, &member, warnings)?;
        let peer_tls = TlsPlan::for_peers(&flags, &member, warnings)?;
        let options = Options {
            auth: security::auth_options(&flags, warnings)?,
            plain_clients_operate: true,
            strict_reconfig_check: !flags.is_false("strict-reconfig-check"),
        };

        let feature_level_max = feature_level_max()?;
        let resume_cluster = resume_cluster()?;
        let peers = peers(&member)?;
        guards::check_directories(&member, &cluster)?;

        let log = logging::settings(&flags)?;
        let endpoints = endpoints::shared(&flags, &member, warnings)?;
        warnings.extend(input::path_warning("--data-dir", &member.data_dir));

        // Clients and peers share the cipher suites, so both report them.
        warnings.sort();
        warnings.dedup();
        Ok(Self {
            flags,
            member,
            cluster,
            client_tls,
            peer_tls,
            endpoints,
            options,
            feature_level_max,
            resume_cluster,
            peers,
            log,
        })
    }
}

fn resume_cluster() -> anyhow::Result<Option<ClusterIdentity>> {
    let Ok(text) = std::env::var("NETSY_RESUME_CLUSTER") else { return Ok(None) };
    let identity = run_node::cluster_uid(&text).map_err(|e| anyhow!("NETSY_RESUME_CLUSTER: {e}"))?;
    Ok(Some(identity))
}

fn peers(member: &Member) -> anyhow::Result<Vec<String>> {
    let scheme = if member.advertise_peer.iter().any(netsy_net::Url::is_tls) { "https" } else { "http" };
    run_node::peer_urls("NETSY_PEERS", &std::env::var("NETSY_PEERS").unwrap_or_default(), scheme)
}
