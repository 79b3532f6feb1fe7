//! Turns the TLS and token flags into settings, and refuses those that cannot be enforced.

use super::flags::Flags;
use super::member::{ListenUrl, Member};
use super::self_signed;
use anyhow::{Context, anyhow, bail, ensure};
use netsy_net::tls::{Allowed, EtcdTls, EtcdTlsConfig, KeyPairFiles, Protocols, Side, TlsVersion};
use netsy_service::auth::AuthOptions;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// The flags of one side.
struct Names {
    side: Side,
    /// Also the directory of the self-signed certificate.
    noun: &'static str,
    cert: &'static str,
    key: &'static str,
    outgoing_cert: &'static str,
    outgoing_key: &'static str,
    auto_tls: &'static str,
    trusted_ca: &'static str,
    cert_auth: &'static str,
    crl: &'static str,
    allowed_cn: &'static str,
    allowed_hostname: &'static str,
}

const CLIENT: Names = Names {
    side: Side::Clients,
    noun: "client",
    cert: "cert-file",
    key: "key-file",
    outgoing_cert: "client-cert-file",
    outgoing_key: "client-key-file",
    auto_tls: "auto-tls",
    trusted_ca: "trusted-ca-file",
    cert_auth: "client-cert-auth",
    crl: "client-crl-file",
    allowed_cn: "client-cert-allowed-cn",
    allowed_hostname: "client-cert-allowed-hostname",
};

const PEER: Names = Names {
    side: Side::Peers,
    noun: "peer",
    cert: "peer-cert-file",
    key: "peer-key-file",
    outgoing_cert: "peer-client-cert-file",
    outgoing_key: "peer-client-key-file",
    auto_tls: "peer-auto-tls",
    trusted_ca: "peer-trusted-ca-file",
    cert_auth: "peer-client-cert-auth",
    crl: "peer-crl-file",
    allowed_cn: "peer-cert-allowed-cn",
    allowed_hostname: "peer-cert-allowed-hostname",
};

impl Names {
    /// The flags that restrict the other end's certificate, which takes a CA.
    fn restrictions(&self) -> [&'static str; 4] {
        [self.cert_auth, self.crl, self.allowed_cn, self.allowed_hostname]
    }
}

/// One side's TLS settings, checked but not yet loaded.
#[derive(Debug)]
pub struct TlsPlan {
    pub config: EtcdTlsConfig,
    self_signed: Option<SelfSigned>,
}

/// A certificate that is to be generated.
#[derive(Clone, Debug)]
struct SelfSigned {
    hosts: Vec<String>,
    /// How long it is valid.
    years: i64,
}

impl TlsPlan {
    pub fn for_clients(flags: &Flags, member: &Member, warnings: &mut Vec<String>) -> anyhow::Result<Option<Self>> {
        let tls_metrics = member.listen_metrics.iter().filter(|listen| listen.url.is_tls());
        let listeners: Vec<_> = member.listen_client.iter().chain(&member.listen_http).chain(tls_metrics).collect();
        Self::new(&CLIENT, flags, member, &listeners, warnings)
    }

    pub fn for_peers(flags: &Flags, member: &Member, warnings: &mut Vec<String>) -> anyhow::Result<Option<Self>> {
        let plan = Self::new(&PEER, flags, member, &member.listen_peer.iter().collect::<Vec<_>>(), warnings)?;
        let verifies = plan.as_ref().is_some_and(|plan| plan.config.trusted_ca.is_some());
        for ListenUrl { url, .. } in member.listen_peer.iter().filter(|listen| !listen.url.is_local()) {
            let lacks = match (url.is_tls(), verifies) {
                (false, false) => "is not encrypted or authenticated",
                (true, false) => "does not authenticate peers",
                // A plain URL beside TLS ones was reported already.
                (_, true) => continue,
            };
            warnings.push(format!(
                "the peer URL {url} {lacks}, so whoever reaches it can read and change all data: use https with \
                 --peer-trusted-ca-file, or a private network"
            ));
        }
        Ok(plan)
    }

    /// `None` if this side has neither a TLS URL nor a TLS flag. A self-signed certificate is not generated yet.
    fn new(
        names: &Names,
        flags: &Flags,
        member: &Member,
        listeners: &[&ListenUrl],
        warnings: &mut Vec<String>,
    ) -> anyhow::Result<Option<Self>> {
        let Names { noun, cert, key, auto_tls, trusted_ca, .. } = names;
        let protocols = protocols(flags)?;
        let files = [names.cert, names.key, names.outgoing_cert, names.outgoing_key, names.auto_tls, names.trusted_ca];
        let given_tls_flag = files.into_iter().chain(names.restrictions()).find(|name| flags.is_set(name));
        let Some(tls_url) = listeners.iter().map(|listen| &listen.url).find(|url| url.is_tls()) else {
            let Some(name) = given_tls_flag else { return Ok(None) };
            bail!(
                "--{name} cannot be enforced, because no {noun} URL uses TLS: use https:// in --listen-{noun}-urls, \
                 or remove the {noun} TLS flags"
            );
        };
        for ListenUrl { url, .. } in listeners.iter().filter(|listen| !listen.url.is_tls()) {
            warnings
                .push(format!("the {noun} URL {url} has no TLS and requires no certificate: use https to change that"));
        }
        if !protocols.omitted().is_empty() {
            let omitted = protocols.omitted().join(", ");
            warnings.push(format!("--cipher-suites: {omitted} are weak and never negotiated: remove them"));
        }

        let (server, self_signed) = match key_pair(flags, cert, key)? {
            Some(files) => (files, None),
            None if flags.is_true(auto_tls) => {
                let years = flags.number("self-signed-cert-validity", 1..=1000)?.unwrap_or(1);
                let advertised =
                    if names.side == Side::Peers { &member.advertise_peer } else { &member.advertise_client };
                let urls = listeners.iter().map(|listen| &listen.url).chain(advertised);
                let hosts = urls.map(|url| url.server_name().to_owned()).collect();
                (self_signed::files(&member.data_dir, noun), Some(SelfSigned { hosts, years }))
            }
            None => bail!("{tls_url} has no certificate: set --{cert} and --{key}, or --{auto_tls}"),
        };
        if flags.is_true(auto_tls) && self_signed.is_none() {
            warnings.push(format!("--{cert} is used instead of a self-signed certificate: remove --{auto_tls}"));
        }

        let mut config = EtcdTlsConfig::new(names.side, server);
        config.outgoing = key_pair(flags, names.outgoing_cert, names.outgoing_key)?;
        config.trusted_ca = flags.path(trusted_ca);
        config.crl = flags.path(names.crl);
        config.allowed = allowed(flags, names)?;
        config.identifies = flags.is_true(names.cert_auth);
        config.checks_remote_address &= !flags.is_true("peer-skip-client-san-verification");
        config.self_signed = self_signed.is_some();
        config.protocols = protocols;
        if let Some(name) = names.restrictions().into_iter().find(|name| flags.is_set(name)) {
            // etcd would fall back to the system's CAs, and so accept any public certificate.
            ensure!(config.trusted_ca.is_some(), "--{name} cannot be enforced without a CA: set --{trusted_ca}");
        }
        ensure!(
            !(names.side == Side::Peers && config.self_signed && config.trusted_ca.is_some()),
            "--{trusted_ca} would refuse the certificates that --{auto_tls} generates: set --{cert} and --{key} instead"
        );
        Ok(Some(Self { config, self_signed }))
    }

    /// The directory in which a start would generate a self-signed certificate.
    pub fn generates_in(&self) -> Option<&Path> {
        let is_missing = self.self_signed.is_some() && matches!(self.config.server.exist(), Ok(false));
        if is_missing { self.config.server.cert.parent() } else { None }
    }

    /// Reads the files without creating any. `None` if a start would generate a self-signed certificate.
    pub fn load_existing(&self) -> anyhow::Result<Option<Arc<EtcdTls>>> {
        if self.generates_in().is_some() { Ok(None) } else { self.load().map(Some) }
    }

    /// Reads the files, after generating a self-signed certificate if there is none yet.
    pub fn load(&self) -> anyhow::Result<Arc<EtcdTls>> {
        if let Some(SelfSigned { hosts, years }) = self.self_signed.clone() {
            let created = self_signed::create_if_missing(&self.config.server, hosts, years);
            created.with_context(|| format!("cannot create the certificate {}", self.config.server.cert.display()))?;
        }
        EtcdTls::load(self.config.clone()).map_err(|e| anyhow!("TLS: {e}"))
    }
}

fn key_pair(flags: &Flags, cert: &str, key: &str) -> anyhow::Result<Option<KeyPairFiles>> {
    match (flags.path(cert), flags.path(key)) {
        (Some(cert), Some(key)) => Ok(Some(KeyPairFiles { cert, key })),
        (None, None) => Ok(None),
        _ => bail!("only one of --{cert} and --{key} is set: set both"),
    }
}

fn allowed(flags: &Flags, names: &Names) -> anyhow::Result<Allowed> {
    let Names { allowed_cn, allowed_hostname, .. } = names;
    match (flags.is_set(allowed_cn), flags.is_set(allowed_hostname)) {
        (false, false) => Ok(Allowed::Any),
        (true, false) => Ok(Allowed::CommonNames(flags.list(allowed_cn))),
        (false, true) => Ok(Allowed::Hosts(flags.list(allowed_hostname))),
        (true, true) => bail!("--{allowed_cn} and --{allowed_hostname} exclude each other: remove one"),
    }
}

fn protocols(flags: &Flags) -> anyhow::Result<Protocols> {
    let version =
        |name, default| flags.text(name).map_or(Ok(default), str::parse).map_err(|e| anyhow!("--{name}: {e}"));
    let min = version("tls-min-version", TlsVersion::V1_2)?;
    let max = version("tls-max-version", TlsVersion::V1_3)?;
    Protocols::new(min, max, &flags.list("cipher-suites"))
        .map_err(|e| anyhow!("--cipher-suites, --tls-min-version, --tls-max-version: {e}"))
}

pub fn auth_options(flags: &Flags, warnings: &mut Vec<String>) -> anyhow::Result<AuthOptions> {
    // etcd replaces a TTL of 0 and an invalid cost with its defaults.
    let ttl_seconds = flags.number("auth-token-ttl", 0..=u32::MAX.into())?.filter(|ttl| *ttl > 0).unwrap_or(300);
    let cost = flags.number("bcrypt-cost", 4..=31).unwrap_or_else(|error| {
        warnings.push(format!("{error}; using 10"));
        None
    });
    let ttl = Duration::from_secs(ttl_seconds as u64);
    AuthOptions::new(&auth_token(flags, warnings), ttl, cost.unwrap_or(10) as u32).map_err(|e| anyhow!(e))
}

/// `--auth-token` without the options that etcd ignores: empty and unknown ones. None of them can weaken a token.
fn auth_token(flags: &Flags, warnings: &mut Vec<String>) -> String {
    let text = flags.text("auth-token").unwrap_or("simple");
    let Some((token_type, options)) = text.split_once(',') else { return text.to_owned() };

    let mut kept = vec![token_type];
    for option in options.split(',') {
        match option.split_once('=') {
            Some(("pub-key" | "priv-key" | "sign-method" | "ttl", value)) if token_type == "jwt" => {
                if !value.is_empty() {
                    kept.push(option);
                }
            }
            Some((name, _)) => warnings.push(format!(
                "--auth-token: the option {name:?} has no effect: jwt takes pub-key, priv-key, sign-method and ttl, and \
                 simple takes none"
            )),
            None => kept.push(option),
        }
    }
    kept.join(",")
}
