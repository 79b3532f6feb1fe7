//! Reads a running member's settings again, and compares them with those that it started with.

use super::cluster::Sources;
use super::flags::Flags;
use super::member::Member;
use super::mode::member_flags;
use super::settings::Settings;
use crate::command::reread;
use anyhow::ensure;
use netsy_net::tls::CertificateFiles;
use netsy_node::{NextStart, SettingsReader};
use netsy_objects::BucketConfig;
use std::path::PathBuf;
use std::sync::Arc;

/// What the running member started with.
struct Started {
    member: Member,
    storage: BucketConfig,
    tls_files: Vec<PathBuf>,
}

/// For the restart check of a member that starts with these `settings`.
pub fn reader(command_line: Flags, sources: Sources, settings: &Settings) -> Option<SettingsReader> {
    let config_file = command_line.path("config-file").or_else(|| std::env::var_os("ETCD_CONFIG_FILE").map(Into::into));
    let mut files = settings.options.auth.key_files().to_vec();
    files.extend(config_file);
    files.extend(sources.cluster_file.clone());

    let started = Started {
        member: settings.member.clone(),
        storage: settings.cluster.config.storage.clone(),
        tls_files: tls_files(settings),
    };
    reread::settings_reader(files, move || {
        started.compare(Settings::read(command_line.clone(), &sources, &mut vec![])?)
    })
}

impl Started {
    fn compare(&self, next: Settings) -> anyhow::Result<NextStart> {
        let has_other_tls_files = tls_files(&next) != self.tls_files;
        let Settings { member, cluster, client_tls, peer_tls, .. } = next;

        ensure!(
            reread::is_same_directory(&member.data_dir, &self.member.data_dir),
            "the data directory is now {}, but this member's data is in {}: change it back, or stop the member and move \
             the data",
            member.data_dir.display(),
            self.member.data_dir.display()
        );

        let mut next_start = NextStart {
            cluster_id: cluster.has_explicit_id.then(|| cluster.config.cluster_id.clone()),
            keys: cluster.config.encryption.clone(),
            changed_bucket: reread::changed_bucket(std::slice::from_ref(&self.storage), &cluster.config.storage)?,
            ..NextStart::default()
        };

        if member.name != self.member.name || member.advertise_peer != self.member.advertise_peer {
            next_start.changed_member = Some(member_flags(&member, &cluster, true));
        }

        if has_other_tls_files {
            let mut certificates: Vec<Arc<dyn CertificateFiles>> = vec![];
            for plan in [client_tls, peer_tls].into_iter().flatten() {
                if let Some(tls) = plan.load_existing()? {
                    certificates.push(tls);
                }
            }
            next_start.changed_certificates = Some(certificates);
        }
        Ok(next_start)
    }
}

fn tls_files(settings: &Settings) -> Vec<PathBuf> {
    let mut files = vec![];
    for plan in settings.client_tls.iter().chain(&settings.peer_tls) {
        let config = &plan.config;
        for pair in std::iter::once(&config.server).chain(&config.outgoing) {
            files.extend([pair.cert.clone(), pair.key.clone()]);
        }
        files.extend(config.trusted_ca.clone());
        files.extend(config.crl.clone());
    }
    files
}
