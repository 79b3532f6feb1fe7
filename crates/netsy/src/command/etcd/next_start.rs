//! What a member's settings mean for the preparation of its start.

use super::cluster::Sources;
use super::flags::Flags;
use super::mode::{EtcdMode, member_flags, texts};
use super::security::TlsPlan;
use super::settings::Settings;
use super::{endpoints, logging};
use crate::command::rehearsal;
use crate::import;
use netsy_net::tls::{CertificateFiles, EtcdTls, EtcdTlsConfig, PeerTls};
use netsy_node::{NextStart, SettingsReader, Side};
use std::path::PathBuf;
use std::sync::Arc;

/// A member's loaded certificates. A side has none without TLS, and until its self-signed one is generated.
#[derive(Clone, Default)]
pub struct Certificates {
    pub clients: Option<Arc<EtcdTls>>,
    pub peers: Option<Arc<EtcdTls>>,
}

impl Certificates {
    /// Loads the files that exist, unless they are `in_use`.
    pub fn load(settings: &Settings, in_use: &Self) -> anyhow::Result<Self> {
        Ok(Self {
            clients: load_unless_in_use(settings.client_tls.as_ref(), in_use.clients.as_ref())?,
            peers: load_unless_in_use(settings.peer_tls.as_ref(), in_use.peers.as_ref())?,
        })
    }

    /// Generates the self-signed certificates that are missing.
    pub fn complete(self, settings: &Settings) -> anyhow::Result<Self> {
        let complete = |loaded: Option<_>, plan: Option<&TlsPlan>| loaded.map(Ok).or_else(|| plan.map(TlsPlan::load));
        Ok(Self {
            clients: complete(self.clients, settings.client_tls.as_ref()).transpose()?,
            peers: complete(self.peers, settings.peer_tls.as_ref()).transpose()?,
        })
    }

    pub fn iter(&self) -> impl Iterator<Item = &Arc<EtcdTls>> {
        self.clients.iter().chain(&self.peers)
    }
}

pub fn of(settings: &Settings, certificates: &Certificates) -> NextStart {
    let Settings { flags, member, cluster, client_tls, peer_tls, .. } = settings;
    let data_dir = &member.data_dir;

    let generated = client_tls.iter().chain(peer_tls).filter_map(TlsPlan::generates_in);

    NextStart {
        cluster_id: cluster.has_explicit_id.then(|| cluster.config.cluster_id.clone()),
        log_files: logging::files(flags),
        data_dir: Some(data_dir.clone()),
        written_directories: generated.map(PathBuf::from).collect(),
        feature_level_max: Some(settings.feature_level_max),
        member: Some(member_flags(member, cluster, true)),
        etcd_files: Some(Arc::new(import::Directories { data_dir: data_dir.clone(), wal_dir: member.wal_dir.clone() })),
        clients: Side {
            listen: endpoints::merged(&member.listen_client),
            advertised: texts(&member.advertise_client),
            certificates: as_files(&certificates.clients),
        },
        peers: Side {
            listen: member.listen_peer.iter().map(endpoints::listener).collect(),
            advertised: texts(&member.advertise_peer),
            certificates: as_files(&certificates.peers),
        },
        http: endpoints::merged(&member.listen_http),
        health: endpoints::merged(&member.listen_metrics),
        ..cluster.config.next_start()
    }
}

pub fn as_files(tls: &Option<Arc<EtcdTls>>) -> Option<Arc<dyn CertificateFiles>> {
    tls.clone().map(|tls| tls as _)
}

/// Lets the `running` member read its settings again. `key_files` are those of `--auth-token`.
pub fn reader(
    command_line: Flags,
    sources: Sources,
    key_files: &[PathBuf],
    running: &EtcdMode,
) -> Option<SettingsReader> {
    let config_file = command_line.path("config-file").or_else(|| std::env::var_os("ETCD_CONFIG_FILE").map(Into::into));
    let mut files = key_files.to_vec();
    files.extend(config_file);
    files.extend(sources.cluster_file.clone());

    let in_use = running.certificates.clone();
    rehearsal::settings_reader(files, move || {
        let settings = Settings::read(command_line.clone(), &sources, &mut vec![])?;
        let certificates = Certificates::load(&settings, &in_use)?;

        let mut next = of(&settings, &certificates);
        if certificates.peers.as_ref().map(Arc::as_ptr) != in_use.peers.as_ref().map(Arc::as_ptr) {
            next.changed_peer_tls = Some(PeerTls::by_url(vec![], certificates.peers)?.1);
        }
        Ok(next)
    })
}

/// The certificates `in_use` reload themselves, and loading them again would repeat their warnings.
fn load_unless_in_use(plan: Option<&TlsPlan>, in_use: Option<&Arc<EtcdTls>>) -> anyhow::Result<Option<Arc<EtcdTls>>> {
    let Some(plan) = plan else { return Ok(None) };
    match in_use {
        Some(tls) if has_same_rules(tls.config(), &plan.config) => Ok(Some(tls.clone())),
        _ => plan.load_existing(),
    }
}

/// Whether both name the same files, and accept the same certificates.
fn has_same_rules(a: &EtcdTlsConfig, b: &EtcdTlsConfig) -> bool {
    (&a.server, &a.outgoing, &a.trusted_ca, &a.crl, &a.allowed)
        == (&b.server, &b.outgoing, &b.trusted_ca, &b.crl, &b.allowed)
}
