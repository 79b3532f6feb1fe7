//! A member's name, directories and URLs, and the cluster it starts in.

use super::flags::Flags;
use anyhow::{Context, anyhow, bail, ensure};
use netsy_bucket::control::import::EtcdMember;
use netsy_net::{Address, Target, Url};
use netsy_objects::layout::MemberId;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::PathBuf;

pub const CLIENT_URL: &str = "http://localhost:2379";
const PEER_URL: &str = "http://localhost:2380";

#[derive(Clone, Debug)]
pub struct Member {
    pub name: String,
    pub data_dir: PathBuf,
    pub wal_dir: Option<PathBuf>,
    pub listen_client: Vec<ListenUrl>,
    pub listen_http: Vec<ListenUrl>,
    pub listen_metrics: Vec<ListenUrl>,
    pub listen_peer: Vec<ListenUrl>,
    pub advertise_client: Vec<Url>,
    pub advertise_peer: Vec<Url>,
    /// `advertise_peer` comes from its flag, not from the default.
    pub sets_advertise_peer: bool,
    /// Each member's name and peer URLs.
    pub initial_cluster: Vec<(String, Vec<Url>)>,
    /// `--initial-cluster-state=existing`
    pub existing: bool,
    pub learners_max: Option<usize>,
}

#[derive(Clone, Debug)]
pub struct ListenUrl {
    pub url: Url,
    pub address: Address,
}

impl Member {
    pub fn new(flags: &Flags) -> anyhow::Result<Self> {
        let name = flags.text("name").unwrap_or("default").to_owned();
        ensure!(
            flags.is_set("advertise-client-urls") || !flags.is_set("listen-client-urls"),
            "--listen-client-urls is set and --advertise-client-urls is not: set it to the URLs that clients use"
        );

        let advertise_peer = urls(flags, "initial-advertise-peer-urls", Some(PEER_URL))?;
        let initial_cluster = match initial_cluster(flags)? {
            members if members.is_empty() => vec![(name.clone(), advertise_peer.clone())],
            members => members,
        };

        Ok(Self {
            data_dir: flags.path("data-dir").unwrap_or_else(|| format!("{name}.etcd").into()),
            wal_dir: flags.path("wal-dir"),
            listen_client: listen_urls(flags, "listen-client-urls", Some(CLIENT_URL))?,
            listen_http: listen_urls(flags, "listen-client-http-urls", None)?,
            listen_metrics: listen_urls(flags, "listen-metrics-urls", None)?,
            listen_peer: listen_urls(flags, "listen-peer-urls", Some(PEER_URL))?,
            advertise_client: urls(flags, "advertise-client-urls", Some(CLIENT_URL))?,
            existing: match flags.text("initial-cluster-state") {
                None | Some("new") => false,
                Some("existing") => true,
                Some(other) => bail!("--initial-cluster-state {other:?} is unknown: use new or existing"),
            },
            learners_max: flags.number("max-learners", 0..=u32::MAX.into())?.map(|max| max as usize),
            sets_advertise_peer: !flags.list("initial-advertise-peer-urls").is_empty(),
            name,
            advertise_peer,
            initial_cluster,
        })
    }

    /// This member as one of the founders `members`, in which it has the ID `own_id`. As in etcd, the member list in a data
    /// directory overrides the `--initial-*` flags.
    pub fn with_members(&self, members: &[EtcdMember], own_id: MemberId) -> anyhow::Result<Self> {
        let mut founder = Self { existing: false, initial_cluster: vec![], sets_advertise_peer: true, ..self.clone() };
        for member in members {
            let urls = member.peer_urls.iter().map(|url| url.parse().map_err(|e| anyhow!("etcd's member list: {e}")));
            let mut name = member.name.clone();
            let mut urls = urls.collect::<anyhow::Result<Vec<Url>>>()?;
            if name.is_empty() {
                // Some versions of etcd do not store it. The member records its name when it starts.
                name = format!("{:x}", member.id.0);
            }

            if member.id == own_id {
                // etcd never uses the URL of a lone member, so the list often has an old one.
                if members.len() == 1 && self.sets_advertise_peer {
                    urls.clone_from(&self.advertise_peer);
                }
                name.clone_from(&self.name);
                founder.advertise_peer.clone_from(&urls);
            }
            founder.initial_cluster.push((name, urls));
        }

        ensure!(
            members.iter().any(|member| member.id == own_id),
            "{} belongs to the etcd member {:x}, which is a learner or was removed: start the voting members first, then \
             move this directory away and add the member again",
            self.data_dir.display(),
            own_id.0
        );
        Ok(founder)
    }

    /// Whether this member starts a cluster by itself.
    pub fn is_alone(&self) -> bool {
        self.initial_cluster.len() == 1 && !self.existing
    }

    /// The peer URLs of the other members of the initial cluster.
    pub fn other_peers(&self) -> impl Iterator<Item = &Url> {
        self.initial_cluster.iter().filter(|(name, _)| *name != self.name).flat_map(|(_, urls)| urls)
    }
}

fn urls(flags: &Flags, flag: &str, default: Option<&str>) -> anyhow::Result<Vec<Url>> {
    let mut texts = flags.list(flag);
    if texts.is_empty() {
        texts.extend(default.map(str::to_owned));
    }
    // etcd lists URLs in sorted order, and clients compare them.
    texts.sort();
    texts.dedup();
    texts.iter().map(|text| text.parse().map_err(|e| anyhow!("--{flag}: {e}"))).collect()
}

fn listen_urls(flags: &Flags, flag: &str, default: Option<&str>) -> anyhow::Result<Vec<ListenUrl>> {
    let resolve = |url: Url| {
        let address = listen_address(url.target())
            .with_context(|| format!("--{flag}: {url} has a host name: listen on an IP address or on localhost"))?;
        Ok(ListenUrl { url, address })
    };
    urls(flags, flag, default)?.into_iter().map(resolve).collect()
}

fn listen_address(target: &Target) -> Option<Address> {
    let (host, port) = match target {
        Target::Unix(path) => return Some(Address::Unix(path.clone())),
        Target::Tcp { host, port } => (host.as_str(), *port),
    };
    let ip: IpAddr = match host {
        "localhost" => Ipv4Addr::LOCALHOST.into(),
        // Go listens on IPv6 too when given this address.
        "0.0.0.0" if netsy_net::is_dual_stack() => Ipv6Addr::UNSPECIFIED.into(),
        _ => host.parse().ok()?,
    };
    Some(Address::Tcp((ip, port).into()))
}

/// A name is repeated for each of its URLs.
fn initial_cluster(flags: &Flags) -> anyhow::Result<Vec<(String, Vec<Url>)>> {
    let mut members: Vec<(String, Vec<Url>)> = vec![];
    for item in flags.list("initial-cluster") {
        let (name, url) =
            item.split_once('=').with_context(|| format!("--initial-cluster: {item:?} has no name: write NAME=URL"))?;
        let url: Url = url.parse().map_err(|e| anyhow!("--initial-cluster: {e}"))?;
        if let Some((other, _)) = members.iter().find(|(other, urls)| other != name && urls.contains(&url)) {
            bail!("--initial-cluster: {other:?} and {name:?} both have {url}: give each member its own URL");
        }
        match members.iter_mut().find(|(other, _)| other == name) {
            Some((_, urls)) if urls.contains(&url) => {}
            Some((_, urls)) => urls.push(url),
            None => members.push((name.to_owned(), vec![url])),
        }
    }
    Ok(members)
}
