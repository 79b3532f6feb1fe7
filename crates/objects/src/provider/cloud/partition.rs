//! AWS partitions: groups of regions with their own DNS suffix.

pub(super) const DEFAULT_SUFFIX: &str = "amazonaws.com";

/// Region prefix and DNS suffix of the partitions that do not use [`DEFAULT_SUFFIX`].
const PARTITIONS: [(&str, &str); 6] = [
    ("cn-", "amazonaws.com.cn"),
    ("eusc-", "amazonaws.eu"),
    ("us-iso-", "c2s.ic.gov"),
    ("us-isob-", "sc2s.sgov.gov"),
    ("eu-isoe-", "cloud.adc-e.uk"),
    ("us-isof-", "csp.hci.ic.gov"),
];

pub fn dns_suffix(region: &str) -> &'static str {
    PARTITIONS.iter().find(|(prefix, _)| region.starts_with(prefix)).map_or(DEFAULT_SUFFIX, |(_, suffix)| suffix)
}

/// Whether the host is a regional S3 endpoint, and not Outposts or a self-hosted store behind an AWS load balancer.
pub(super) fn is_amazon_s3(host: &str) -> bool {
    let mut suffixes = PARTITIONS.iter().map(|(_, suffix)| *suffix).chain([DEFAULT_SUFFIX]);
    suffixes.any(|suffix| host.ends_with(&format!(".{suffix}")))
        && host.split('.').any(|label| matches!(label, "s3" | "s3-fips" | "s3-accelerate"))
}
