//! The certificates of `--auto-tls` and `--peer-auto-tls`.

use netsy_net::tls::KeyPairFiles;
use rcgen::{CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, KeyPair};
use std::io::Write;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::Path;
use time::{Duration, OffsetDateTime};

/// Where etcd keeps them, since scripts pass the certificate to clients as their CA.
pub fn files(data_dir: &Path, side: &str) -> KeyPairFiles {
    let directory = data_dir.join("fixtures").join(side);
    KeyPairFiles { cert: directory.join("cert.pem"), key: directory.join("key.pem") }
}

pub fn create_if_missing(files: &KeyPairFiles, mut hosts: Vec<String>, years: i64) -> anyhow::Result<()> {
    if files.exist()? {
        return Ok(());
    }
    hosts.retain(|host| !host.is_empty() && host.is_ascii());
    hosts.sort();
    hosts.dedup();
    let mut params = CertificateParams::new(hosts)?;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::OrganizationName, "netsy");
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    let now = OffsetDateTime::now_utc();
    // Backdated for clients whose clocks are behind.
    params.not_before = now - Duration::HOUR;
    params.not_after = now + Duration::days(365 * years);
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    // The certificate is removed first and written last, so that a crash cannot leave a mismatched pair.
    if files.cert.exists() {
        std::fs::remove_file(&files.cert)?;
    }
    write(&files.key, &key.serialize_pem())?;
    write(&files.cert, &params.self_signed(&key)?.pem())
}

fn write(path: &Path, pem: &str) -> anyhow::Result<()> {
    if let Some(directory) = path.parent() {
        std::fs::DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
    }
    let temporary = path.with_extension("tmp");
    let mut file = std::fs::File::options().write(true).create(true).truncate(true).mode(0o600).open(&temporary)?;
    file.write_all(pem.as_bytes())?;
    file.sync_all()?;
    Ok(std::fs::rename(temporary, path)?)
}
