//! The member list in etcd's data directory.

use super::wal::Wal;
use super::{EtcdPaths, files_in};
use crate::bolt::{BoltFile, damaged};
use crate::schema::StoredMember;
use netsy_bucket::control::import::EtcdMember;
use netsy_objects::layout::MemberId;
use prost::Message;
use std::fs::File;
use std::io;

impl From<StoredMember> for EtcdMember {
    fn from(StoredMember { id, name, peer_urls, .. }: StoredMember) -> Self {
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
pub(super) fn restored(wal: &Wal) -> io::Result<Vec<StoredMember>> {
    wal.conf_changes.iter().map(|change| parse(&change.context)).collect()
}

/// The database's members, as far as Raft agrees.
pub(super) fn current(paths: &EtcdPaths, bolt: &BoltFile<File>, wal: &Wal) -> io::Result<Vec<StoredMember>> {
    let mut raft = ConfState::default();
    if let Some(newest) = files_in(&paths.member.join("snap"), "snap")?.pop() {
        let file = SnapshotFile::decode(&std::fs::read(&newest)?[..]);
        let file = file.map_err(|error| damaged(format!("{}: {error}", newest.display())))?;
        raft = file.snapshot.and_then(|snapshot| snapshot.metadata?.members).unwrap_or_default();
    }
    for change in &wal.conf_changes {
        if change.gives_vote() { &mut raft.voters } else { &mut raft.learners }.push(change.member_id);
    }
    let mut members = vec![];
    bolt.for_each("members", &mut |_, value| parse(&value).map(|member| members.push(member)))?;
    Ok(correct(members, &raft))
}

/// `raft` has every member that Raft has known, in each role that it has had. The database can differ in two ways: etcd 3.4
/// keeps the members of a restored snapshot's cluster, and etcd 3.5 before 3.5.20 does not record promotions.
fn correct(mut members: Vec<StoredMember>, raft: &ConfState) -> Vec<StoredMember> {
    members.retain(|member| raft.voters.contains(&member.id) || raft.learners.contains(&member.id));
    for member in &mut members {
        member.is_learner &= !raft.voters.contains(&member.id);
    }
    members
}

fn parse(json: &[u8]) -> io::Result<StoredMember> {
    serde_json::from_slice(json).map_err(|error| damaged(format!("a member cannot be decoded: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn raft_decides_who_is_a_member_and_who_votes() {
        let listed = (1..=3).map(|id| StoredMember { id, name: String::new(), peer_urls: vec![], is_learner: true });
        let members = correct(listed.collect(), &ConfState { voters: vec![1], learners: vec![1, 2] });
        let roles: Vec<_> = members.iter().map(|member| (member.id, member.is_learner)).collect();
        assert_eq!(roles, [(1, false), (2, true)]);
    }
}
