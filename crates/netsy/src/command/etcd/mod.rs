//! `netsy etcd`, and the binary under the name `etcd`: a node configured as an etcd member (docs/replace-etcd.md).
//!
//! [`flags`] reads the command line, variables and file. [`member`], [`cluster`] and [`security`] turn them into
//! [`settings`], and [`mode`] runs a node with those.

mod catalog;
pub mod check;
mod cluster;
mod config_file;
mod endpoints;
mod flags;
mod guards;
mod import;
mod logging;
mod member;
mod mode;
mod next_start;
mod security;
mod self_signed;
mod settings;
#[cfg(test)]
mod tests;
mod yaml;

use crate::command::server::ServerArgs;
use crate::command::{run_node, say};
use crate::logs;
use anyhow::{Context, anyhow, bail, ensure};
use clap::Args;
use cluster::{Cluster, Sources};
use flags::{Flags, Request};
use member::Member;
use mode::EtcdMode;
use netsy::launch::Launch;
use netsy_bucket::control::feature_level::FeatureLevel;
use netsy_server::{Endpoints, GatewayOptions, Tls};
use next_start::Certificates;
use settings::Settings;
use std::ffi::OsString;
use std::path::Path;

/// The variables of `netsy server` that apply in this mode too.
const SHARED_VARIABLES: [&str; 6] =
    ["NETSY_PEERS", "NETSY_CONFIG", "NETSY_FEATURE_LEVEL_MAX", "NETSY_LOG", "NETSY_LOG_FORMAT", "NETSY_RESUME_CLUSTER"];
const SECURITY_VARIABLE_PREFIXES: [&str; 3] = ["NETSY_TLS_", "NETSY_AUTH_", "NETSY_BCRYPT_"];

/// etcd's arguments, if the command line is `etcd …` or `netsy etcd …`. Either may be a path, because container
/// runtimes append etcd's usual command, `/usr/local/bin/etcd …`, to the image's entry point.
pub fn arguments(line: &[OsString]) -> Option<&[OsString]> {
    let is_etcd = |word: &OsString| Path::new(word).file_name().is_some_and(|name| name == "etcd");
    line.iter().take(2).position(is_etcd).map(|at| &line[at + 1..])
}

/// `cli` is the whole binary's command line, which knows the variables.
pub fn run(arguments: &[OsString], cli: &clap::Command) -> anyhow::Result<()> {
    let arguments = arguments.iter().map(|argument| {
        argument.to_str().map(str::to_owned).with_context(|| format!("{argument:?} is not valid UTF-8: rename it"))
    });
    let command_line = match flags::parse(&arguments.collect::<anyhow::Result<Vec<_>>>()?)? {
        Request::Help => return say(&catalog::help()),
        Request::Version => return say(&version()),
        Request::Run(flags) => flags,
    };

    crate::input::refuse_unknown_variables(cli)?;

    let mut warnings = vec![];
    let settings = Settings::read(command_line.clone(), &sources()?, &mut warnings)?;
    // A refusal belongs in the log, so this is the only file that is opened before the start is prepared.
    logging::start(&settings.flags, &settings.log)?;
    report(&settings.flags, &settings.member, &settings.cluster, &warnings);

    let certificates = Certificates::load(&settings, &Certificates::default())?;
    let mut prepared = netsy_node::prepare(next_start::of(&settings, &certificates))?;
    // Generates the missing self-signed certificates, now that `prepare` has accepted the start.
    let certificates = certificates.complete(&settings)?;
    prepared.set_certificates(next_start::as_files(&certificates.clients), next_start::as_files(&certificates.peers));

    let Settings { flags, member, cluster, endpoints, .. } = settings;
    let launch = Launch::new(cluster.config.clone(), prepared, certificates.clients.clone().map(Tls::Etcd).as_ref())?;
    let mode = EtcdMode { member, cluster, certificates };
    let launch = Launch {
        endpoints: Endpoints { latencies: endpoints.latencies, http2: endpoints.http2, ..launch.endpoints },
        read_settings: next_start::reader(command_line, sources()?, settings.options.auth.key_files(), &mode),
        feature_level_max: settings.feature_level_max,
        resume_cluster: settings.resume_cluster,
        peers: settings.peers,
        options: settings.options,
        gateway: GatewayOptions {
            enabled: !flags.is_false("enable-grpc-gateway"),
            cors: flags.list("cors"),
            host_whitelist: flags.list("host-whitelist"),
        },
        ..launch
    };
    run_node::run(launch, &mode, &|_| {})
}

pub fn sources() -> anyhow::Result<Sources> {
    let storage_url = flags::aliased_variable("NETSY_STORAGE_URL")?.map(OsString::into_string).transpose();
    Ok(Sources {
        storage_url: storage_url.map_err(|url| anyhow!("NETSY_STORAGE_URL {url:?} is not valid UTF-8: rename it"))?,
        cluster_file: flags::aliased_variable("NETSY_CONFIG")?.map(Into::into),
    })
}

/// Tools parse the first line to choose flags and API calls.
fn version() -> String {
    let commit = netsy::version::commit().map(|commit| format!("Git SHA: {commit}\n")).unwrap_or_default();
    format!("etcd Version: {}\nnetsy Version: {}\n{commit}", netsy_service::versions::SERVER, env!("CARGO_PKG_VERSION"))
}

fn check_unsupported(flags: &Flags, warnings: &mut Vec<String>) -> anyhow::Result<()> {
    ensure!(
        !flags.is_true("force-new-cluster"),
        "--force-new-cluster is not supported: start the surviving members without it and run `netsy recover` \
         (docs/disasters.md)"
    );
    let discovery = ["discovery", "discovery-srv", "discovery-token", "discovery-endpoints"];
    if let Some(name) = discovery.into_iter().find(|name| flags.is_set(name)) {
        bail!("--{name} is not supported: list the members in --initial-cluster instead");
    }
    if let Some(mode) = flags.text("proxy").filter(|mode| *mode != "off") {
        bail!("--proxy {mode:?} is not supported: connect clients to the members, or run etcd's own grpc-proxy");
    }

    if flags.is_true("enable-v2") {
        warnings.push("--enable-v2 has no effect: only the v3 API is served, so move v2 clients to it".to_owned());
    }
    if flags.is_true("enable-distributed-tracing") {
        warnings.push("--enable-distributed-tracing has no effect: set OTEL_EXPORTER_OTLP_ENDPOINT instead".to_owned());
    }
    if flags.is_true("enable-pprof") {
        warnings.push("--enable-pprof has no effect: /debug/pprof is not served, so profile with perf".to_owned());
    }
    if flags.is_true("enable-log-rotation") {
        warnings.push("--enable-log-rotation has no effect: use logrotate with copytruncate".to_owned());
    }
    Ok(())
}

/// Most variables of `netsy server` have no effect here.
fn check_server_variables(warnings: &mut Vec<String>) -> anyhow::Result<()> {
    let server = ServerArgs::augment_args(clap::Command::new("server"));
    let variables = server.get_arguments().filter_map(|argument| argument.get_env()?.to_str());
    for name in variables.filter(|name| !SHARED_VARIABLES.contains(name) && std::env::var_os(name).is_some()) {
        let problem = format!("{name} applies only to `netsy server`: unset it, and use etcd's flag instead");
        ensure!(!SECURITY_VARIABLE_PREFIXES.iter().any(|prefix| name.starts_with(prefix)), problem);
        warnings.push(problem);
    }
    Ok(())
}

fn feature_level_max() -> anyhow::Result<FeatureLevel> {
    let Ok(text) = std::env::var("NETSY_FEATURE_LEVEL_MAX") else { return Ok(FeatureLevel::MAX) };
    let min = FeatureLevel::FIRST.0;
    let max = FeatureLevel::MAX.0;
    let level = text.parse().ok().filter(|level| (min..=max).contains(level));
    level.map(FeatureLevel).with_context(|| format!("NETSY_FEATURE_LEVEL_MAX {text:?} is unknown: use {min} to {max}"))
}

fn report(flags: &Flags, member: &Member, cluster: &Cluster, warnings: &[String]) {
    logs::config_warnings(warnings);
    let without_effect = flags.without_effect();
    if !without_effect.is_empty() {
        let flags = format!("--{}", without_effect.join(" --"));
        tracing::info!(event = "flags_without_effect", flags, "these flags tune etcd's internals and have no effect");
    }
    if cluster.uses_local_store {
        tracing::warn!(
            event = "local_store",
            path = %cluster::local_store(&member.data_dir).display(),
            "NETSY_STORAGE_URL is not set: all data stays in the data directory, and no other member can join"
        );
    }
}
