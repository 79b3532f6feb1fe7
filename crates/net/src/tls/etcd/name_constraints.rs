//! A CA's limits on the alternative names below it (RFC 5280, section 4.2.1.10), as etcd applies them.

use super::chain_error::{ChainError, Fault};
use super::host_name::alternative_names;
use super::subtrees::{Subtrees, is_domain};
use std::mem::discriminant;
use std::net::IpAddr;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;
use x509_parser::oid_registry::OID_X509_EXT_NAME_CONSTRAINTS;

/// `chain` runs from the leaf to the trusted certificate.
pub(super) fn check(chain: &[&X509Certificate<'_>]) -> Result<(), ChainError> {
    for (depth, ca) in chain.iter().enumerate() {
        let Some(extension) = ca.iter_extensions().find(|e| e.oid == OID_X509_EXT_NAME_CONSTRAINTS) else { continue };
        let Subtrees { permitted, excluded } =
            Subtrees::read(extension).map_err(|why| Fault::NameConstraints(why).of(ca))?;
        for holder in &chain[..depth] {
            if let Some(name) = alternative_names(holder).iter().find(|name| !is_allowed(name, &permitted, &excluded)) {
                return Err(Fault::NameNotAllowed { name: name.to_string(), ca: ca.subject().to_string() }.of(holder));
            }
        }
    }
    Ok(())
}

fn is_allowed(name: &GeneralName<'_>, permitted: &[GeneralName<'_>], excluded: &[GeneralName<'_>]) -> bool {
    match name {
        GeneralName::IPAddress(_) => {}
        GeneralName::DNSName(domain) if is_domain(domain) => {}
        GeneralName::URI(uri) if domain_of(uri).is_some_and(is_domain) => {}
        GeneralName::RFC822Name(mailbox) if mailbox.rsplit_once('@').is_some_and(|(_, at)| is_domain(at)) => {}
        GeneralName::DNSName(_) | GeneralName::URI(_) | GeneralName::RFC822Name(_) | GeneralName::Invalid(..) => {
            return false;
        }
        _ => return true,
    }
    let mut of_kind = permitted.iter().filter(|base| discriminant(*base) == discriminant(name)).peekable();
    (of_kind.peek().is_none() || of_kind.any(|base| is_within(name, base)))
        && !excluded.iter().any(|base| is_within(name, base) || can_stand_for(name, base))
}

fn is_within(name: &GeneralName<'_>, base: &GeneralName<'_>) -> bool {
    match (name, base) {
        (GeneralName::DNSName(name), GeneralName::DNSName(base)) => is_in_domain(name, base),
        (GeneralName::URI(uri), GeneralName::URI(base)) => domain_of(uri).is_some_and(|host| is_in_domain(host, base)),
        (GeneralName::RFC822Name(mailbox), GeneralName::RFC822Name(base)) => {
            let (user, domain) = mailbox.rsplit_once('@').unwrap_or_default();
            match base.rsplit_once('@') {
                Some((only, at)) => user == only && domain.eq_ignore_ascii_case(at),
                None => is_in_domain(domain, base),
            }
        }
        (GeneralName::IPAddress(address), GeneralName::IPAddress(range)) => {
            let (network, mask) = range.split_at(range.len() / 2);
            address.len() == network.len() && address.iter().zip(network).zip(mask).all(|((a, n), m)| a & m == n & m)
        }
        _ => false,
    }
}

/// Whether `name` is a wildcard that matches the excluded host `base`.
fn can_stand_for(name: &GeneralName<'_>, base: &GeneralName<'_>) -> bool {
    let (GeneralName::DNSName(name), GeneralName::DNSName(base)) = (name, base) else { return false };
    let parents = name.strip_prefix("*.").zip(base.split_once('.'));
    parents.is_some_and(|(domain, (_, parent))| domain.eq_ignore_ascii_case(parent))
}

/// A leading dot means subdomains only, and an empty domain holds every name.
fn is_in_domain(name: &str, domain: &str) -> bool {
    let name = name.to_ascii_lowercase();
    let domain = domain.to_ascii_lowercase();
    let is_boundary = |head: &str| head.is_empty() || head.ends_with('.') || domain.starts_with('.');
    domain.is_empty() || name.strip_suffix(&domain).is_some_and(is_boundary)
}

/// The host of a URI, unless it has none or is an IP address.
fn domain_of(uri: &str) -> Option<&str> {
    let authority = uri.split_once("://")?.1.split(['/', '?', '#']).next()?;
    let host = authority.rsplit('@').next()?.split(':').next()?;
    (!host.is_empty() && !host.starts_with('[') && host.parse::<IpAddr>().is_err()).then_some(host)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_spelling_escapes_an_excluded_domain() {
        let bases = [GeneralName::DNSName, GeneralName::URI, GeneralName::RFC822Name];
        let excluded = bases.map(|kind| kind("prod.test"));
        for (host, allowed) in
            [("a.other.test", true), ("a.prod.test", false), ("a.PROD.test.", false), ("a.prod..test", false)]
        {
            let uri = format!("spiffe://{host}/x");
            let mailbox = format!("user@{host}");
            for name in [GeneralName::DNSName(host), GeneralName::URI(&uri), GeneralName::RFC822Name(&mailbox)] {
                assert_eq!(is_allowed(&name, &[], &excluded), allowed, "{name}");
            }
        }
    }
}
