//! How etcd 3.4 to 3.7 stores revisions, leases, users, roles and members in its database file.

use netsy_api::authpb::{Permission, UserAddOptions};
use netsy_api::ids::Revision;
use prost::Message;
use serde::Deserialize;

/// The key in the bucket `meta` under which netsy describes the cluster of a snapshot.
pub(crate) const PROVENANCE: &str = "netsyProvenance";

/// `| 8 revision, BE | '_' | 8 sub revision, BE |`
pub(crate) fn revision_key(revision: Revision, sub: u32) -> [u8; 17] {
    let mut key = [b'_'; 17];
    key[..8].copy_from_slice(&revision.0.to_be_bytes());
    key[9..].copy_from_slice(&u64::from(sub).to_be_bytes());
    key
}

/// The revision, the sub revision, and whether the key marks a tombstone.
pub(crate) fn parse_revision_key(key: &[u8]) -> Option<(Revision, u32, bool)> {
    let (main, rest) = key.split_first_chunk()?;
    let (sub, mark) = rest.strip_prefix(b"_")?.split_first_chunk()?;
    let sub = u32::try_from(u64::from_be_bytes(*sub)).ok()?;
    matches!(mark, b"" | b"t").then_some((Revision(i64::from_be_bytes(*main)), sub, mark == b"t"))
}

#[derive(Message)]
pub(crate) struct StoredLease {
    #[prost(int64, tag = "1")]
    pub(crate) id: i64,
    #[prost(int64, tag = "2")]
    pub(crate) ttl: i64,
    /// 0: the whole TTL.
    #[prost(int64, tag = "3")]
    pub(crate) remaining_ttl: i64,
}

#[derive(Message)]
pub(crate) struct StoredUser {
    #[prost(string, tag = "1")]
    pub(crate) name: String,
    #[prost(string, tag = "2")]
    pub(crate) password_hash: String,
    #[prost(string, repeated, tag = "3")]
    pub(crate) roles: Vec<String>,
    #[prost(message, optional, tag = "4")]
    pub(crate) options: Option<UserAddOptions>,
}

#[derive(Message)]
pub(crate) struct StoredRole {
    #[prost(string, tag = "1")]
    pub(crate) name: String,
    #[prost(message, repeated, tag = "2")]
    pub(crate) permissions: Vec<Permission>,
}

#[derive(Deserialize)]
pub(crate) struct StoredMember {
    pub(crate) id: u64,
    #[serde(default)]
    pub(crate) name: String,
    #[serde(rename = "peerURLs")]
    pub(crate) peer_urls: Vec<String>,
    #[serde(default, rename = "isLearner")]
    pub(crate) is_learner: bool,
}
