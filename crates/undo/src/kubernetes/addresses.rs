//! The cluster IPs and node ports of Services, and the bitmaps from which the API server allocates them.
//!
//! A bitmap is a RangeAllocation. Its `data` is a big-endian integer, whose bit `n` stands for the `n`th address of its
//! `range`. Newer API servers record each IP as an IPAddress instead, which they create as soon as they see the Service.

use super::edit::Editor;
use super::{decode, decode_object, list};
use base64::prelude::{BASE64_STANDARD, Engine};
use ipnet::IpNet;
use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;

/// The names of the bitmaps in the resource `ranges`.
pub(crate) const BITMAPS: [&str; 3] = ["servicenodeports", "serviceips", "secondaryserviceips"];
/// The API server accepts no larger range.
const BITS_MAX: u128 = 1 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Address {
    Ip(IpAddr),
    NodePort(u64),
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ip(ip) => write!(f, "address {ip}"),
            Self::NodePort(port) => write!(f, "node port {port}"),
        }
    }
}

impl Address {
    /// What a Service has reserved. Empty if the value does not decode.
    pub(crate) fn all_of(service: &[u8]) -> Vec<Self> {
        let spec = &decode(service).unwrap_or_default()["spec"];

        // A headless Service has the address "None".
        let ips = list(&spec["clusterIPs"]).iter().chain([&spec["clusterIP"]]);
        let ips = ips.filter_map(|ip| ip.as_str()?.parse().ok()).map(Self::Ip);

        // Port 0 means that no node port is allocated.
        let ports = list(&spec["ports"]).iter().map(|port| &port["nodePort"]).chain([&spec["healthCheckNodePort"]]);
        let ports = ports.filter_map(|port| port.as_u64()).filter(|port| *port != 0).map(Self::NodePort);
        ips.chain(ports).collect()
    }

    /// Its bit in the bitmap of a range such as `30000-32767` or `192.0.2.0/24`. `None` outside the range.
    fn bit_in(self, range: &str) -> Option<usize> {
        let (number, first, last) = match self {
            Self::NodePort(port) => {
                let (first, last) = range.split_once('-')?;
                (u128::from(port), first.parse().ok()?, last.parse().ok()?)
            }
            Self::Ip(ip) => {
                let network: IpNet = range.parse().ok()?;
                // The network's own address has no bit.
                (number_of(ip), number_of(network.network()).checked_add(1)?, number_of(network.broadcast()))
            }
        };
        let bit = number.checked_sub(first)?;
        (number <= last && bit < BITS_MAX).then_some(bit as usize)
    }
}

fn number_of(ip: IpAddr) -> u128 {
    match ip {
        IpAddr::V4(ip) => ip.to_ipv6_mapped().to_bits(),
        IpAddr::V6(ip) => ip.to_bits(),
    }
}

/// A bitmap with those of the addresses set that lie in its range. `None` unless the value decodes.
pub(crate) fn with_allocated(bitmap: &[u8], addresses: &BTreeSet<Address>) -> Option<Vec<u8>> {
    let object = decode_object(bitmap)?;
    let range = object["range"].as_str().unwrap_or_default();
    let mut bytes = BASE64_STANDARD.decode(object["data"].as_str().unwrap_or_default()).ok()?;

    bytes.reverse();
    for bit in addresses.iter().filter_map(|address| address.bit_in(range)) {
        bytes.resize(bytes.len().max(bit / 8 + 1), 0);
        bytes[bit / 8] |= 1 << (bit % 8);
    }
    bytes.reverse();

    let mut editor = Editor::of(bitmap)?;
    if !bytes.is_empty() {
        editor.set("data", BASE64_STANDARD.encode(bytes))?;
    }
    editor.finish()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kubernetes::protobuf::MAGIC;
    use crate::kubernetes::protobuf::tests::message;

    fn bitmap(range: &str, data: &[u8]) -> Vec<u8> {
        let types = message(&[(1, b"v1"), (2, b"RangeAllocation")]);
        let body = message(&[(1, b""), (2, range.as_bytes()), (3, data)]);
        [MAGIC, &message(&[(1, &types), (2, &body)])].concat()
    }

    #[test]
    fn each_bitmap_gets_only_the_addresses_in_its_range() {
        let service = br#"{"spec": {
            "clusterIPs": ["192.0.2.3", "2001:db8::11"],
            "ports": [{"nodePort": 30009}, {"nodePort": 0}, {"nodePort": 40000}]
        }}"#;
        let addresses = BTreeSet::from_iter(Address::all_of(service));

        let cases: [(&str, &[u8]); 5] = [
            ("30000-32767", &[0b10, 1]),
            ("192.0.2.0/24", &[0b101]),
            ("2001:db8::/112", &[1, 0, 1]),
            ("198.51.100.0/24", &[1]),
            ("", &[1]),
        ];
        for (range, expected) in cases {
            assert_eq!(with_allocated(&bitmap(range, &[1]), &addresses), Some(bitmap(range, expected)), "{range}");
        }
    }
}
