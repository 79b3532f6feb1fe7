//! Matches a host against the names in a certificate, as etcd does.

use crate::tls::presented::parse;
use rustls::pki_types::CertificateDer;
use std::net::IpAddr;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;

pub(super) fn alternative_names<'a>(certificate: &'a X509Certificate<'a>) -> &'a [GeneralName<'a>] {
    certificate.subject_alternative_name().ok().flatten().map_or(&[], |names| &names.value.general_names)
}

/// Whether `certificate` is valid for a host name or IP address. The common name does not count.
pub(super) fn covers(certificate: &CertificateDer<'_>, host: &str) -> bool {
    let Ok(parsed) = parse(certificate) else { return false };
    let unbracketed = host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host);
    let wanted = unbracketed.parse::<IpAddr>().ok().map(|address| address.to_canonical());
    alternative_names(&parsed).iter().any(|name| match name {
        GeneralName::IPAddress(bytes) => wanted.is_some() && address(bytes) == wanted,
        GeneralName::DNSName(pattern) => wanted.is_none() && matches(pattern, host),
        _ => false,
    })
}

fn address(bytes: &[u8]) -> Option<IpAddr> {
    let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
    v4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok().map(|address| address.to_canonical())
}

/// A wildcard stands for the whole first label, however few follow. A name that is no host name matches only itself.
fn matches(pattern: &str, host: &str) -> bool {
    let relative = host.strip_suffix('.').unwrap_or(host);
    let domain = pattern.strip_prefix("*.");
    if !is_host_name(relative) || !is_host_name(domain.unwrap_or(pattern)) {
        return !relative.is_empty() && pattern.eq_ignore_ascii_case(host);
    }
    match domain {
        Some(domain) => relative.split_once('.').is_some_and(|(_, rest)| rest.eq_ignore_ascii_case(domain)),
        None => pattern.eq_ignore_ascii_case(relative),
    }
}

fn is_host_name(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
    name.split('.').all(|label| !label.is_empty() && !label.starts_with('-') && label.bytes().all(is_allowed))
}
