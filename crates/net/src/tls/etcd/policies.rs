//! Certificate policies (RFC 5280, section 6.1). etcd asks for no particular policy, so they refuse a chain only if one of its
//! certificates requires an explicit policy and none is valid throughout.

use super::chain_error::{ChainError, Fault};
use std::collections::BTreeSet;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::ParsedExtension as Extension;

/// 2.5.29.32.0
const ANY_POLICY: &[u8] = &[0x55, 0x1d, 0x20, 0x00];

/// The policy extensions of one certificate. A count is the number of further certificates that are exempt.
#[derive(Default)]
struct Stated<'a> {
    policies: BTreeSet<&'a [u8]>,
    /// From the issuer's policy to the subject's.
    mappings: Vec<(&'a [u8], &'a [u8])>,
    require_explicit: Option<u32>,
    inhibit_mapping: Option<u32>,
    inhibit_any: Option<u32>,
}

impl<'a> Stated<'a> {
    fn of(certificate: &'a X509Certificate<'a>) -> Self {
        let mut stated = Self::default();
        for extension in certificate.extensions() {
            match extension.parsed_extension() {
                Extension::CertificatePolicies(all) => {
                    stated.policies.extend(all.iter().map(|p| p.policy_id.as_bytes()))
                }
                Extension::PolicyMappings(all) => stated.mappings.extend(
                    all.mappings
                        .iter()
                        .map(|m| (m.issuer_domain_policy.as_bytes(), m.subject_domain_policy.as_bytes())),
                ),
                Extension::PolicyConstraints(constraints) => {
                    stated.require_explicit = constraints.require_explicit_policy;
                    stated.inhibit_mapping = constraints.inhibit_policy_mapping;
                }
                Extension::InhibitAnyPolicy(inhibit) => stated.inhibit_any = Some(inhibit.skip_certs),
                _ => {}
            }
        }
        stated
    }
}

/// `chain` runs from the leaf to the trusted certificate, whose own policies do not count.
pub(super) fn check(chain: &[&X509Certificate<'_>]) -> Result<(), ChainError> {
    // Only the deepest level of the RFC's tree matters: the policies that the next certificate may state.
    let mut valid = BTreeSet::from([ANY_POLICY]);
    let mut until_explicit = u32::MAX;
    let mut until_no_mapping = u32::MAX;
    let mut until_no_any = u32::MAX;

    for (depth, certificate) in chain.iter().enumerate().rev().skip(1) {
        let stated = Stated::of(certificate);
        let is_rollover = depth > 0 && certificate.subject().as_raw() == certificate.issuer().as_raw();
        let explicit = stated.policies.iter().copied().filter(|policy| *policy != ANY_POLICY);
        let mut next: BTreeSet<_> = explicit.filter(|p| valid.contains(p) || valid.contains(ANY_POLICY)).collect();
        if stated.policies.contains(ANY_POLICY) && (until_no_any > 0 || is_rollover) {
            next.extend(&valid);
        }

        if depth == 0 {
            let is_required = until_explicit <= 1 || stated.require_explicit == Some(0);
            if is_required && next.is_empty() {
                return Err(Fault::LacksPolicy.of(certificate));
            }
            break;
        }

        if stated.mappings.iter().any(|(from, to)| *from == ANY_POLICY || *to == ANY_POLICY) {
            return Err(Fault::MapsAnyPolicy.of(certificate));
        }
        let mapped = stated.mappings.iter().filter(|(from, _)| until_no_mapping > 0 && next.contains(from));
        let kept = next.iter().copied().filter(|policy| stated.mappings.iter().all(|(from, _)| from != policy));
        valid = kept.chain(mapped.map(|(_, to)| *to)).collect();

        for (count, limit) in [
            (&mut until_explicit, stated.require_explicit),
            (&mut until_no_mapping, stated.inhibit_mapping),
            (&mut until_no_any, stated.inhibit_any),
        ] {
            *count = count.saturating_sub(u32::from(!is_rollover)).min(limit.unwrap_or(u32::MAX));
        }
    }
    Ok(())
}
