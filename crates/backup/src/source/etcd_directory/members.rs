//! The member list in etcd's data directory.

use super::wal::Wal;
use super::{EtcdPaths, files_in};
use crate::bolt::{BoltFile, damaged};
use netsy_objects::import::EtcdMember;
use netsy_objects::manifest::MemberId;
use prost::Message;
use serde::Deserialize;
use std::fs::File;
use std::io;

#[derive(Deserialize)]
pub(super) struct Member {
    pub(super) id: u64,
    #[serde(default)]
    name: String,
    #[serde(rename = "peerURLs")]
    peer_urls: Vec<String>,
    #[serde(default, rename = "isLearner")]
    pub(super) is_learner: bool,
}

impl From<Member> for EtcdMember {
    fn from(Member { id, name, peer_urls, .. }: Member) -> Self {
        Self { id: MemberId(id), name, peer_urls }
    }
}

#[derive(Message)]
struct SnapshotFile {
    #[prost(message, optional, tag = "2")]
    snapshot: Option<Snapshot>,
}

#[derive(Clone, PartialEq, Message)]
struct Snapshot {
    #[prost(message, optional, tag = "2")]
    metadata: Option<SnapshotMetadata>,
}

#[derive(Clone, PartialEq, Message)]
struct SnapshotMetadata {
    #[prost(message, optional, tag = "1")]
    members: Option<ConfState>,
}

#[derive(Clone, PartialEq, Message)]
struct ConfState {
    #[prost(uint64, repeated, tag = "1")]
    voters: Vec<u64>,
    #[prost(uint64, repeated, tag = "2")]
    learners: Vec<u64>,
}

/// A restore writes one entry for each member of `--initial-cluster`.
pub(super) fn restored(wal: &Wal) -> io::Result<Vec<Member>> {
    wal.conf_changes.iter().map(|change| parse(&change.context)).collect()
}

/// After a restore by etcd 3.4, the database also lists the members of the snapshot's cluster. Raft does not know those.
pub(super) fn current(paths: &EtcdPaths, bolt: &BoltFile<File>, wal: &Wal) -> io::Result<Vec<Member>> {
    let mut known: Vec<_> = wal.conf_changes.iter().map(|change| change.member_id).collect();
    if let Some(newest) = files_in(&paths.member.join("snap"), "snap")?.pop() {
        let file = SnapshotFile::decode(&std::fs::read(&newest)?[..]);
        let file = file.map_err(|error| damaged(format!("{}: {error}", newest.display())))?;
        let members = file.snapshot.and_then(|snapshot| snapshot.metadata?.members).unwrap_or_default();
        known.extend(members.voters.into_iter().chain(members.learners));
    }
    let mut members = vec![];
    bolt.for_each("members", &mut |_, value| parse(&value).map(|member| members.push(member)))?;
    members.retain(|member| known.contains(&member.id));
    Ok(members)
}

fn parse(json: &[u8]) -> io::Result<Member> {
    serde_json::from_slice(json).map_err(|error| damaged(format!("a member cannot be decoded: {error}")))
}
