//! What a member's settings mean for the rehearsal of its start.

use super::cluster::{Cluster, Sources};
use super::flags::Flags;
use super::member::{ListenUrl, Member};
use super::mode::{EtcdMode, member_flags, texts};
use super::security::TlsPlan;
use super::settings::Settings;
use crate::command::rehearsal;
use netsy_net::Address;
use netsy_net::tls::{EtcdTls, EtcdTlsConfig, PeerTls};
use netsy_node::{NextStart, SettingsReader, Side};
use std::path::PathBuf;
use std::sync::Arc;

/// The start of `member`, with the certificates that it has for clients and for peers.
pub fn of(
    member: &Member,
    cluster: &Cluster,
    client_tls: Option<Arc<EtcdTls>>,
    peer_tls: Option<Arc<EtcdTls>>,
) -> NextStart {
    NextStart {
        cluster_id: cluster.has_explicit_id.then(|| cluster.config.cluster_id.clone()),
        data_dir: Some(member.data_dir.clone()),
        member: Some(member_flags(member, cluster, true)),
        clients: Side {
            listen: [addresses(&member.listen_client), addresses(&member.listen_http)].concat(),
            advertised: texts(&member.advertise_client),
            certificates: client_tls.map(|tls| tls as _),
        },
        peers: Side {
            listen: addresses(&member.listen_peer),
            advertised: texts(&member.advertise_peer),
            certificates: peer_tls.map(|tls| tls as _),
        },
        health: addresses(&member.listen_metrics),
        ..cluster.config.next_start()
    }
}

fn addresses(urls: &[ListenUrl]) -> Vec<Address> {
    urls.iter().map(|url| url.address.clone()).collect()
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

    let own_client_tls = running.client_tls.clone();
    let own_peer_tls = running.peer_tls.clone();
    rehearsal::settings_reader(files, move || {
        let Settings { member, cluster, client_tls, peer_tls, .. } =
            Settings::read(command_line.clone(), &sources, &mut vec![])?;
        let client_tls = load_unless_in_use(client_tls, own_client_tls.as_ref())?;
        let peer_tls = load_unless_in_use(peer_tls, own_peer_tls.as_ref())?;

        let mut next = of(&member, &cluster, client_tls, peer_tls.clone());
        if peer_tls.as_ref().map(Arc::as_ptr) != own_peer_tls.as_ref().map(Arc::as_ptr) {
            next.changed_peer_tls = Some(PeerTls::by_url(vec![], peer_tls)?.1);
        }
        Ok(next)
    })
}

/// The certificates `in_use` reload themselves, and loading them again would repeat their warnings.
fn load_unless_in_use(plan: Option<TlsPlan>, in_use: Option<&Arc<EtcdTls>>) -> anyhow::Result<Option<Arc<EtcdTls>>> {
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
