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
    let [leaf, intermediates @ .., _trusted] = chain else { return Ok(()) };

    let mut path = PathState::new();
    for certificate in intermediates.iter().rev() {
        let stated = Stated::of(certificate);
        if stated.mappings.iter().any(|(from, to)| *from == ANY_POLICY || *to == ANY_POLICY) {
            return Err(Fault::MapsAnyPolicy.of(certificate));
        }
        let is_rollover = certificate.subject().as_raw() == certificate.issuer().as_raw();
        path.descend(&stated, is_rollover);
    }

    let stated = Stated::of(leaf);
    let needs_policy = path.until_explicit <= 1 || stated.require_explicit == Some(0);
    if needs_policy && path.accepted(&stated, false).is_empty() {
        return Err(Fault::LacksPolicy.of(leaf));
    }
    Ok(())
}

/// What the CAs so far allow the next certificate. Each count is the number of certificates until its constraint applies.
struct PathState<'a> {
    /// The policies that it may state. This is the deepest level of the RFC's tree, and the only one that matters.
    valid: BTreeSet<&'a [u8]>,
    until_explicit: u32,
    until_no_mapping: u32,
    until_no_any: u32,
}

impl<'a> PathState<'a> {
    fn new() -> Self {
        let valid = BTreeSet::from([ANY_POLICY]);
        Self { valid, until_explicit: u32::MAX, until_no_mapping: u32::MAX, until_no_any: u32::MAX }
    }

    /// The valid policies that a certificate states. A rollover is a CA's certificate for its own new key.
    fn accepted(&self, stated: &Stated<'a>, is_rollover: bool) -> BTreeSet<&'a [u8]> {
        let is_valid = |policy: &&[u8]| self.valid.contains(policy) || self.valid.contains(ANY_POLICY);
        let explicit = stated.policies.iter().copied().filter(|policy| *policy != ANY_POLICY);
        let mut accepted: BTreeSet<_> = explicit.filter(is_valid).collect();

        let may_state_any = self.until_no_any > 0 || is_rollover;
        if may_state_any && stated.policies.contains(ANY_POLICY) {
            accepted.extend(&self.valid);
        }
        accepted
    }

    /// Applies an intermediate CA's policies, mappings and constraints.
    fn descend(&mut self, stated: &Stated<'a>, is_rollover: bool) {
        let accepted = self.accepted(stated, is_rollover);
        let may_map = self.until_no_mapping > 0;
        let mapped = stated.mappings.iter().filter(|(from, _)| may_map && accepted.contains(from));
        let kept = accepted.iter().copied().filter(|policy| stated.mappings.iter().all(|(from, _)| from != policy));
        self.valid = kept.chain(mapped.map(|(_, to)| *to)).collect();

        // A rollover does not count as a step down the chain.
        let count_down = |count: u32, limit: Option<u32>| {
            count.saturating_sub(u32::from(!is_rollover)).min(limit.unwrap_or(u32::MAX))
        };
        self.until_explicit = count_down(self.until_explicit, stated.require_explicit);
        self.until_no_mapping = count_down(self.until_no_mapping, stated.inhibit_mapping);
        self.until_no_any = count_down(self.until_no_any, stated.inhibit_any);
    }
}
