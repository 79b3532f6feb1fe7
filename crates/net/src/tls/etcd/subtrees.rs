//! Reads the extension with a CA's name constraints (RFC 5280, section 4.2.1.10).
//!
//! `x509-parser` leaves out, without an error, a list that it cannot read and whatever follows it.

use std::net::IpAddr;
use x509_parser::asn1_rs::{Any, FromDer};
use x509_parser::extensions::{GeneralName, X509Extension};

const SEQUENCE: u8 = 0x30;
const PERMITTED: u8 = 0xa0;
const EXCLUDED: u8 = 0xa1;

/// The base of each subtree.
pub(super) struct Subtrees<'a> {
    pub(super) permitted: Vec<GeneralName<'a>>,
    pub(super) excluded: Vec<GeneralName<'a>>,
}

/// What is wrong with the extension.
#[derive(Debug, thiserror::Error)]
pub(super) enum SubtreesError {
    #[error("it is not valid DER")]
    NotDer,
    #[error("it lists no name")]
    Empty,
    #[error("{base:?} is not a well-formed domain, mailbox or network")]
    Malformed { base: String },
}

impl<'a> Subtrees<'a> {
    /// Reads all of the extension, or says what is wrong with it. As in etcd, one of the lists may be empty.
    pub(super) fn read(extension: &X509Extension<'a>) -> Result<Self, SubtreesError> {
        let subtrees = Self::decode(extension.value).ok_or(SubtreesError::NotDer)?;
        if subtrees.permitted.is_empty() && subtrees.excluded.is_empty() {
            return Err(SubtreesError::Empty);
        }
        let mut bases = subtrees.permitted.iter().chain(&subtrees.excluded);
        if let Some(base) = bases.find(|base| !is_acceptable(base, extension.critical)) {
            return Err(SubtreesError::Malformed { base: base.to_string() });
        }
        Ok(subtrees)
    }

    fn decode(der: &'a [u8]) -> Option<Self> {
        let (lists, []) = split(SEQUENCE, der)? else { return None };
        let (permitted, rest) = split(PERMITTED, lists).unwrap_or((&[], lists));
        let (excluded, []) = split(EXCLUDED, rest).unwrap_or((&[], rest)) else { return None };
        Some(Self { permitted: bases(permitted)?, excluded: bases(excluded)? })
    }
}

/// The content of the first element, if that starts with `identifier`, and what follows the element.
fn split(identifier: u8, der: &[u8]) -> Option<(&[u8], &[u8])> {
    let (rest, element) = Any::from_der(der).ok()?;
    der.starts_with(&[identifier]).then_some((element.data, rest))
}

/// Like etcd, ignores a subtree's minimum and maximum, which the RFC leaves unused.
fn bases(mut list: &[u8]) -> Option<Vec<GeneralName<'_>>> {
    let mut bases = vec![];
    while !list.is_empty() {
        let (subtree, rest) = split(SEQUENCE, list)?;
        bases.push(GeneralName::from_der(subtree).ok()?.1);
        list = rest;
    }
    Some(bases)
}

fn is_acceptable(base: &GeneralName<'_>, is_critical: bool) -> bool {
    match base {
        GeneralName::DNSName(domain) => is_domain_constraint(domain),
        GeneralName::URI(domain) => is_domain_constraint(domain) && domain.parse::<IpAddr>().is_err(),
        GeneralName::RFC822Name(mailbox) => match mailbox.split_once('@') {
            Some((user, domain)) => is_unquoted_user(user) && is_domain(domain) && !domain.contains('@'),
            None => is_domain_constraint(mailbox),
        },
        GeneralName::IPAddress(range) => matches!(range.len(), 8 | 32) && is_mask(&range[range.len() / 2..]),
        GeneralName::Invalid(..) => false,
        // Other kinds are not enforced.
        _ => !is_critical,
    }
}

/// A name with a trailing dot means the same host, but would match no excluded domain.
pub(super) fn is_domain(name: &str) -> bool {
    name.split('.').all(|label| !label.is_empty() && label.bytes().all(|byte| byte.is_ascii_graphic()))
}

fn is_domain_constraint(base: &str) -> bool {
    base.is_empty() || is_domain(base.strip_prefix('.').unwrap_or(base))
}

/// With quotes or escapes, a user would not equal its plain spelling.
fn is_unquoted_user(user: &str) -> bool {
    is_domain(user) && !user.contains(['"', '\\', '(', ')', '<', '>', '[', ']', ',', ':', ';'])
}

/// Ones, and then zeros.
fn is_mask(mask: &[u8]) -> bool {
    let ones = mask.iter().take_while(|byte| **byte == 0xff).count();
    match &mask[ones..] {
        [] => true,
        [edge, rest @ ..] => edge.leading_ones() == edge.count_ones() && rest.iter().all(|byte| *byte == 0),
    }
}
