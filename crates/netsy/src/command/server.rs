//! `netsy server`: runs a cluster node.

use super::auth::AuthArgs;
use super::cluster_args::ClusterArgs;
use super::terminal::say;
use super::tls::TlsArgs;
use super::{rehearsal, run_node};
use crate::logs::{self, LogArgs};
use crate::{config, input};
use anyhow::{Context, anyhow, ensure};
use clap::Args;
use netsy::launch::{Launch, Listen};
use netsy_api::ids::{ClusterIdentity, NodeId};
use netsy_bucket::control::feature_level::FeatureLevel;
use netsy_node::{Depth, NextStart, SettingsReader};
use netsy_objects::BucketConfig;
use netsy_server::Options;
use std::net::{Ipv6Addr, SocketAddr, ToSocketAddrs};
use std::path::PathBuf;

#[derive(Args)]
pub struct ServerArgs {
    #[command(flatten)]
    cluster: ClusterArgs,
    /// Node name, unique in the cluster, such as the host name.
    #[arg(long, env = "NETSY_NODE_ID", value_name = "NAME")]
    node_id: String,
    /// Directory of the local database.
    #[arg(long, env = "NETSY_DATA_DIR", default_value = "/var/lib/netsy", value_name = "DIR")]
    data_dir: PathBuf,
    /// Listen address for clients.
    #[arg(long, env = "NETSY_BIND_CLIENT", default_value = ":2379", value_name = "HOST:PORT")]
    bind_client: String,
    /// Client URLs to advertise, comma-separated; derived from --bind-client by default.
    #[arg(long, env = "NETSY_ADVERTISE_CLIENT", value_name = "URL")]
    advertise_client: Option<String>,
    /// Listen address for peers.
    #[arg(long, env = "NETSY_BIND_PEER", default_value = ":2380", value_name = "HOST:PORT")]
    bind_peer: String,
    /// Peer URL to advertise; derived from --bind-peer by default.
    #[arg(long, env = "NETSY_ADVERTISE_PEER", value_name = "URL")]
    advertise_peer: Option<String>,
    /// Addresses of all nodes, this one included, that stay valid when a node moves; comma-separated.
    #[arg(long, env = "NETSY_PEERS", value_name = "URL")]
    peers: Option<String>,
    /// Listen address for health checks, metrics and the status page.
    #[arg(long, env = "NETSY_BIND_HEALTH", default_value = ":8080", value_name = "HOST:PORT")]
    bind_health: String,
    #[command(flatten)]
    tls: TlsArgs,
    #[command(flatten)]
    auth: AuthArgs,
    /// Serve without TLS, on loopback addresses only.
    #[arg(long)]
    insecure_loopback_only: bool,
    /// Override replication.copies_min.
    #[arg(long, value_name = "N")]
    copies_min: Option<usize>,
    /// Override replication.quorum.
    #[arg(long, value_name = "N", allow_hyphen_values = true)]
    quorum: Option<i32>,
    /// Keep the cluster from rising above this feature level, so that a rollback stays possible.
    #[arg(
        long,
        env = "NETSY_FEATURE_LEVEL_MAX",
        value_name = "N",
        default_value_t = FeatureLevel::MAX.0,
        value_parser = clap::value_parser!(u32).range(i64::from(FeatureLevel::FIRST.0)..=i64::from(FeatureLevel::MAX.0))
    )]
    feature_level_max: u32,
    /// Resume the cluster with this identity from its bucket, although its nodes trusted another CA.
    #[arg(long, env = "NETSY_RESUME_CLUSTER", value_name = "IDENTITY", value_parser = run_node::cluster_uid)]
    resume_cluster: Option<ClusterIdentity>,
    /// Rehearse the start: test the settings, certificates, data directory, addresses, bucket and wrapping keys, then exit.
    #[arg(long)]
    check: bool,
    #[command(flatten)]
    pub logs: LogArgs,
}

/// Parses `HOST:PORT`, or `:PORT` for all interfaces. With `loopback`, `:PORT` means the loopback address.
fn address(what: &str, text: &str, loopback: bool) -> anyhow::Result<SocketAddr> {
    ensure!(!text.contains(','), "{what} {text:?} is a list: give one address, or :PORT for all interfaces");
    let full = match text.strip_prefix(':').or(text.parse::<u16>().is_ok().then_some(text)) {
        Some(port) if loopback => format!("127.0.0.1:{port}"),
        Some(port) if netsy_net::is_dual_stack() => format!("[::]:{port}"),
        Some(port) => format!("0.0.0.0:{port}"),
        None => text.to_string(),
    };
    let mut found = full.to_socket_addrs().with_context(|| format!("{what} {text:?}: write HOST:PORT or :PORT"))?;
    let address = found.next().ok_or_else(|| anyhow!("{what} {text:?}: the name does not resolve to an address"))?;
    ensure!(
        !loopback || address.ip().is_loopback(),
        "{what} {text:?} is not a loopback address, and --insecure-loopback-only serves without TLS"
    );
    Ok(address)
}

/// Accepts a listen address written as a URL, as etcd's are, if it has the scheme that the port serves.
fn without_scheme<'a>(what: &str, text: &'a str, served: &str) -> anyhow::Result<&'a str> {
    let Some((scheme, address)) = text.split_once("://") else { return Ok(text) };
    ensure!(scheme.eq_ignore_ascii_case(served), "{what} {text:?}: this port serves {served}; write HOST:PORT");
    Ok(address.trim_end_matches('/'))
}

/// Adds the brackets that a template like `https://$(POD_IP):2380` leaves out of an IPv6 URL.
fn bracket_ipv6(url: &str) -> String {
    let (scheme, address) = url.split_at(url.find("://").map_or(0, |at| at + "://".len()));
    match address.rsplit_once(':') {
        Some((host, port)) if host.parse::<Ipv6Addr>().is_ok() => format!("{scheme}[{host}]:{port}"),
        _ => url.to_owned(),
    }
}

/// Splits a list of advertised URLs, and warns about those that others cannot connect to.
fn advertised(what: &str, urls: Option<&str>, served: &str) -> Vec<String> {
    let urls: Vec<_> = input::list(urls.unwrap_or_default()).map(bracket_ipv6).collect();
    for url in &urls {
        let has_host = input::host_and_port(url).is_some_and(|(host, _)| host != "0.0.0.0" && host != "[::]");
        if !has_host || without_scheme(what, url, served).is_err() {
            logs::config_warning(&format!("{what} {url:?} is probably unreachable: write {served}://HOST:PORT"));
        }
    }
    urls
}

/// Requires a port, because peers use this address verbatim and have no default port.
fn with_port(what: &str, url: &str) -> anyhow::Result<()> {
    let address = url.split_once("://").map_or(url, |(_, address)| address).trim_end_matches('/');
    let (host, port) = address.rsplit_once(':').unwrap_or_default();
    let has_host_and_port = !host.is_empty() && port.parse::<u16>().is_ok();
    ensure!(has_host_and_port, "{what} {url:?}: write https://HOST:PORT, as other nodes reach this one");
    Ok(())
}

/// Overrides the cluster file's settings with flags, validated by the file's rules. Returns a warning, if any.
fn override_durability(
    cluster: &mut config::ClusterConfig,
    copies_min: Option<usize>,
    quorum: Option<i32>,
) -> anyhow::Result<Option<String>> {
    if let Some(copies_min) = copies_min {
        ensure!((1..=100).contains(&copies_min), "--copies-min {copies_min}: must be from 1 to 100");
        cluster.copies_min = copies_min;
        cluster.stated_durability.copies_min = Some(copies_min);
    }

    if let Some(quorum) = quorum {
        ensure!(
            (-1..=100).contains(&quorum),
            "--quorum {quorum}: use -1 (majority), 0 (object storage) or a number of receipts"
        );
        let voters_max = cluster.keys.voters_max;
        ensure!(
            !usize::try_from(quorum).is_ok_and(|receipts| receipts >= voters_max),
            "--quorum {quorum}: replication.voters_max, {voters_max}, must exceed a quorum of receipts"
        );
        cluster.quorum = quorum;
        cluster.stated_durability.quorum = Some(quorum);
    }

    Ok(copies_min.and_then(|_| cluster.copies_warning()))
}

fn listen(args: &ServerArgs, cluster_id: &str, node_id: &NodeId) -> anyhow::Result<Listen> {
    const ADVERTISE_PEER: &str = "--advertise-peer (NETSY_ADVERTISE_PEER)";
    let insecure = args.insecure_loopback_only;
    let tls = args.tls.load(insecure, cluster_id, node_id)?;

    let scheme = if insecure { "http" } else { "https" };
    // With `insecure`, `address` refuses all but loopback addresses, and reads `:PORT` as 127.0.0.1.
    let bind = |what, text, scheme| address(what, without_scheme(what, text, scheme)?, insecure);
    let client_urls =
        advertised("--advertise-client (NETSY_ADVERTISE_CLIENT)", args.advertise_client.as_deref(), scheme);
    let peer_urls = advertised(ADVERTISE_PEER, args.advertise_peer.as_deref(), scheme);
    if let [first, others @ ..] = &peer_urls[..] {
        with_port(ADVERTISE_PEER, first)?;
        if !others.is_empty() {
            logs::config_warning(&format!("{ADVERTISE_PEER} takes one URL: using {first:?} and ignoring {others:?}"));
        }
    }

    Ok(Listen {
        node_id: node_id.clone(),
        client: Some(bind("--bind-client (NETSY_BIND_CLIENT)", &args.bind_client, scheme)?),
        peer: Some(bind("--bind-peer (NETSY_BIND_PEER)", &args.bind_peer, scheme)?),
        health: Some(bind("--bind-health (NETSY_BIND_HEALTH)", &args.bind_health, "http")?),
        advertise_client: client_urls,
        advertise_peer: peer_urls.first().cloned(),
        tls,
    })
}

/// Lets the node that has `started` read its cluster file again. Its flags and variables cannot change. `configured` is the
/// storage in the file, for which the node may use an earlier location.
fn settings_reader(
    cluster: ClusterArgs,
    auth: AuthArgs,
    options: &Options,
    configured: BucketConfig,
    started: NextStart,
) -> Option<SettingsReader> {
    let files: Vec<_> = cluster.config.iter().chain(options.auth.key_files()).cloned().collect();
    rehearsal::settings_reader(files, move || {
        let config = cluster.load()?.config;
        auth.options()?;
        let storage = if config.storage == configured { started.storage.clone() } else { Some(config.storage.clone()) };
        let NextStart { cluster_id, keys, quotas, .. } = config.next_start();
        Ok(NextStart { cluster_id, storage, keys, quotas, ..started.clone() })
    })
}

pub fn run(args: ServerArgs) -> anyhow::Result<()> {
    let mut loaded = args.cluster.load()?;
    loaded.warnings.extend(override_durability(&mut loaded.config, args.copies_min, args.quorum)?);
    input::refuse_comment("--data-dir (NETSY_DATA_DIR)", &args.data_dir.to_string_lossy())?;
    loaded.warnings.extend(input::path_warning("--data-dir (NETSY_DATA_DIR)", &args.data_dir));
    logs::config_warnings(&loaded.warnings);
    let node_id = NodeId::new(input::node_name(&args.node_id)).context("--node-id (NETSY_NODE_ID)")?;
    let listen = listen(&args, &loaded.config.cluster_id, &node_id)?;
    let scheme = if args.insecure_loopback_only { "http" } else { "https" };
    let peers = run_node::peer_urls("--peers (NETSY_PEERS)", args.peers.as_deref().unwrap_or_default(), scheme)?;
    let options = Options { auth: args.auth.options()?, ..Options::default() };

    let configured_storage = loaded.config.storage.clone();
    // Switches to `loaded.previous_storage`, with a warning, if the cluster already has its data there.
    super::config::keep_existing_location(&mut loaded)?;
    loaded.config.storage.extra_latency = run_node::store_latency_from_environment()?;
    let feature_level_max = FeatureLevel(args.feature_level_max);
    let start =
        NextStart { feature_level_max: Some(feature_level_max), ..listen.next_start(&loaded.config, &args.data_dir) };
    if args.check {
        super::keys::check(&loaded.config.storage, &loaded.config.encryption)?;
        rehearsal::check(&start, Depth::Bucket)?;
        return say(&format!("the configuration of node {node_id} is valid\n"));
    }

    let read_settings = settings_reader(args.cluster, args.auth, &options, configured_storage, start.clone());
    loaded.config.clear_nospace = loaded.config.clear_nospace.or(Some(true));
    let launch = Launch {
        feature_level_max,
        resume_cluster: args.resume_cluster,
        peers,
        options,
        read_settings,
        ..listen.prepare(loaded.config, start)?
    };
    run_node::run(launch, &listen, &|_| {})
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bare_port_listens_on_all_interfaces() {
        use std::net::{IpAddr, Ipv4Addr, TcpListener, TcpStream};
        let listener = TcpListener::bind(address("--bind-client", ":0", false).expect("valid")).expect("a port");
        let port = listener.local_addr().expect("an address").port();
        for host in [IpAddr::from(Ipv4Addr::LOCALHOST), IpAddr::from(Ipv6Addr::LOCALHOST)] {
            // A machine may have no IPv6.
            if TcpListener::bind((host, 0)).is_ok() {
                TcpStream::connect((host, port)).expect("somebody listens");
            }
        }
        assert!(address("--bind-client", ":0", true).expect("valid").ip().is_loopback());
    }

    #[test]
    fn advertised_ipv6_addresses_get_brackets() {
        let urls = advertised("--advertise-client", Some("https://fd00::1:2379, [::1]:1,\nn1:2379,"), "https");
        assert_eq!(urls, ["https://[fd00::1]:2379", "[::1]:1", "n1:2379"]);
    }

    #[test]
    fn the_advertised_peer_address_needs_a_port() {
        for url in ["https://n1.example.org:2380", "http://127.0.0.1:2380/", "n1:2380", "https://[::1]:2380"] {
            with_port("--advertise-peer", url).expect("one that nodes connect to");
        }
        for url in ["https://n1.example.org", "n1", "", "https://:2380", "https://[::1]", "https://n1:peer"] {
            let refused = with_port("--advertise-peer", url).expect_err("no port, or no host").to_string();
            assert!(refused.contains(&format!("--advertise-peer {url:?}")), "{refused}");
        }
    }

    #[test]
    fn the_quorum_flag_is_validated_like_the_cluster_file() {
        let text = r#"{ "cluster_id": "a", "storage": { "bucket_name": "b" }, "replication": { "voters_max": 3 } }"#;
        let mut cluster = config::parse(text).expect("valid").config;
        for quorum in [-1, 0, 2] {
            override_durability(&mut cluster, None, Some(quorum)).expect("valid");
            assert_eq!(cluster.quorum, quorum);
        }
        let refused = override_durability(&mut cluster, None, Some(3)).expect_err("never reached").to_string();
        assert!(refused.contains("--quorum 3") && refused.contains("voters_max"), "{refused}");
        assert_eq!(cluster.quorum, 2);
    }

    #[test]
    fn the_copies_min_flag_is_validated_like_the_cluster_file() {
        let text = r#"{ "cluster_id": "a", "storage": { "bucket_name": "b" }, "replication": { "voters_max": 3 } }"#;
        let mut cluster = config::parse(text).expect("valid").config;
        for copies in [0, 101] {
            let refused = override_durability(&mut cluster, Some(copies), None).expect_err("out of range").to_string();
            assert!(refused.contains(&format!("--copies-min {copies}")), "{refused}");
        }
        assert_eq!(override_durability(&mut cluster, Some(3), None).expect("valid"), None);
        let warning =
            override_durability(&mut cluster, Some(4), None).expect("valid").expect("no write is on four disks");
        assert!(warning.contains("copies_min 4") && warning.contains("voters_max, 3"), "{warning}");
    }
}
