//! Who may elect a Primary now, and why not the voters. Every choice between the Elector's failure detector
//! (`election/health/`) and the voters' (`poll.rs`) comes from [`Facts`]. `docs/internals/protocol.md` has the table.

use super::authority::Authority;
use super::rules::same_epoch;
use super::{Delegation, Elections};
use crate::engine::Engine;
use netsy_api::ids::Term;
use std::fmt;

/// Who may elect a Primary, as far as this node knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Electorate {
    /// The voters, without the bucket (R17). The Elector leaves failures to them.
    Voters,
    /// The Elector, through the bucket (R6).
    Elector(NotVoters),
    /// Neither.
    Nobody(NotVoters, NotElector),
}

/// Why the voters do not elect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NotVoters {
    /// The cluster's setting is `"bucket"`.
    Setting,
    /// This node's newest record is a revocation, or it has none (R16).
    NotDelegated,
    /// A later manifest has other voters or quorums (R17).
    Outdated,
    /// A recovery has started a later epoch than the delegation's (R17).
    EarlierEpoch,
    /// The Primary is lost, and fewer than `Qv` voters respond. The Elector may need fewer.
    TooFew,
    /// A node holds the promise of an abandoned recovery, which only the Elector can pass.
    LaterPromise,
}

/// Why the Elector cannot elect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NotElector {
    /// Fewer than `Qe` voters respond (R12).
    QuorumLost,
    /// This node does not reach the bucket. Another node may.
    NoBucket,
}

/// This node's newest record, compared with the manifest and the terms that it knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Record {
    None,
    Outdated,
    EarlierEpoch,
    InForce,
}

/// Everything that the choice depends on.
#[derive(Clone, Copy, Debug)]
struct Facts {
    record: Record,
    setting: Elections,
    too_few_voters: bool,
    later_promise: bool,
    quorum_lost: bool,
    reaches_bucket: bool,
}

impl Facts {
    fn electorate(self) -> Electorate {
        let not_voters = match self.record {
            Record::InForce if self.too_few_voters => NotVoters::TooFew,
            Record::InForce if self.later_promise => NotVoters::LaterPromise,
            // A delegation can be newer than the manifest that this node has read, so the setting does not matter.
            Record::InForce => return Electorate::Voters,
            _ if self.setting == Elections::Bucket => NotVoters::Setting,
            Record::None => NotVoters::NotDelegated,
            Record::Outdated => NotVoters::Outdated,
            Record::EarlierEpoch => NotVoters::EarlierEpoch,
        };
        match (self.reaches_bucket, self.quorum_lost) {
            (false, _) => Electorate::Nobody(not_voters, NotElector::NoBucket),
            (true, true) => Electorate::Nobody(not_voters, NotElector::QuorumLost),
            (true, false) => Electorate::Elector(not_voters),
        }
    }
}

impl Electorate {
    /// `voters`, `elector` or `nobody`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Voters => "voters",
            Self::Elector(_) => "elector",
            Self::Nobody(..) => "nobody",
        }
    }

    /// Why the voters do not elect and, if it cannot, why the Elector does not.
    pub fn reason(self) -> Option<String> {
        match self {
            Self::Voters => None,
            Self::Elector(voters) => Some(voters.to_string()),
            Self::Nobody(voters, elector) => Some(format!("{voters}, and {elector}")),
        }
    }
}

impl fmt::Display for NotVoters {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Setting => "the cluster is set to elect through the bucket",
            Self::NotDelegated => "elections are not delegated to the voters",
            Self::Outdated => "the voters have changed since the delegation",
            Self::EarlierEpoch => "a recovery has ended the delegation",
            Self::TooFew => "too few voters respond to elect by themselves",
            Self::LaterPromise => "a node has promised the term of an abandoned recovery",
        })
    }
}

impl fmt::Display for NotElector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::QuorumLost => "the quorum is lost",
            Self::NoBucket => "this node does not reach the bucket",
        })
    }
}

impl Engine {
    /// Who may elect a Primary now.
    pub fn electorate(&self) -> Electorate {
        let term = self.delegations.record.term;
        let promised = self.failover.peers.greatest_promise(self.now, self.config.heartbeat_timeout());
        let facts = Facts {
            record: self.record(),
            setting: self.manifest.elections(),
            too_few_voters: self.failover.poll.too_few().is_some(),
            later_promise: !same_epoch(term, promised.max(term)),
            quorum_lost: self.failover.quorum_lost.is_some(),
            reaches_bucket: self.reaches_bucket(),
        };
        facts.electorate()
    }

    /// Whether this node takes part in the cluster by a delegation, without reaching the bucket.
    pub fn lacks_bucket(&self) -> bool {
        !self.reaches_bucket() && self.record() == Record::InForce
    }
}

impl Engine {
    fn record(&self) -> Record {
        let Some(delegation) = &self.delegations.record.delegation else { return Record::None };
        let known = self.manifest.latest();
        let newest = self.log.promised().max(self.delegations.highest_term).max(known.map_or(Term(0), |m| m.term));
        let is_outdated = known.is_some_and(|known| {
            known.config_version > delegation.config_version
                && (self.manifest.elections() == Elections::Bucket || !delegation.matches(&Delegation::of(known)))
        });
        match (same_epoch(self.delegations.record.term, newest), is_outdated) {
            (false, _) => Record::EarlierEpoch,
            (true, true) => Record::Outdated,
            (true, false) => Record::InForce,
        }
    }

    fn reaches_bucket(&self) -> bool {
        self.may_read_bucket() && self.delegations.is_at_destination(&self.manifest)
    }

    /// Whether a read of the manifest may succeed. Only that read shows whether the cluster still uses this bucket.
    fn may_read_bucket(&self) -> bool {
        !self.witness.unregistered && !self.bucket.is_out(self.now)
    }

    /// The delegation in force.
    pub(crate) fn delegation(&self) -> Option<&Delegation> {
        if self.record() != Record::InForce {
            return None;
        }
        self.delegations.record.delegation.as_ref()
    }

    /// The delegation in force, if this node may poll, promise and elect under it.
    ///
    /// It first reads the manifest if it can, because only the manifest shows a recovery that declared it lost (R12).
    pub(super) fn usable_delegation(&self) -> Option<&Delegation> {
        let has_tried_manifest =
            self.manifest.latest().is_some() || self.bucket.is_failing() || !self.may_read_bucket();
        if !has_tried_manifest || self.lifecycle.has_left() {
            return None;
        }
        self.delegation()
    }

    /// Whether this process is a Primary whose successor the voters can elect.
    pub(crate) fn has_delegated(&self) -> bool {
        let primary = self.primary.as_deref().filter(|primary| primary.replicates());
        primary.is_some_and(|primary| primary.delegating.authority == Authority::Delegated)
            && self.delegation().is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RECORDS: [(Record, &str); 4] = [
        (Record::InForce, "in force"),
        (Record::None, "none"),
        (Record::Outdated, "outdated"),
        (Record::EarlierEpoch, "earlier epoch"),
    ];

    fn all_facts() -> impl Iterator<Item = Facts> {
        (0..128_usize).map(|bits| Facts {
            record: RECORDS[bits & 3].0,
            setting: Elections::ALL[bits >> 2 & 1],
            too_few_voters: bits & 8 != 0,
            later_promise: bits & 16 != 0,
            quorum_lost: bits & 32 != 0,
            reaches_bucket: bits & 64 != 0,
        })
    }

    /// The cells of each row of the manual's table that starts with `heading`.
    fn table(heading: &str) -> Vec<Vec<&'static str>> {
        let lines = include_str!("../../../../docs/internals/protocol.md")
            .lines()
            .skip_while(|line| !line.starts_with(heading));
        let rows = lines.skip(2).take_while(|line| line.starts_with('|'));
        rows.map(|row| row.trim_matches('|').split('|').map(|cell| cell.trim().trim_matches('`')).collect()).collect()
    }

    /// The outcome columns of the one row whose first columns match `inputs`.
    fn look_up(heading: &str, inputs: &[&str]) -> Vec<&'static str> {
        let matches = |row: &Vec<&str>| inputs.iter().zip(row).all(|(input, cell)| cell == input || *cell == "any");
        let rows: Vec<_> = table(heading).into_iter().filter(matches).collect();
        assert_eq!(rows.len(), 1, "the rows for {inputs:?}");
        rows[0][inputs.len()..].to_vec()
    }

    #[test]
    fn the_manual_has_the_outcome_of_every_input() {
        let yes = |is: bool| if is { "yes" } else { "no" };
        for facts in all_facts() {
            let record = RECORDS.iter().find(|(record, _)| *record == facts.record).expect("listed").1;
            let inputs = [record, facts.setting.name(), yes(facts.too_few_voters), yes(facts.later_promise)];
            let voters = look_up("| delegation | setting", &inputs);
            let expected = if voters[0] == "yes" {
                ("voters", None)
            } else {
                let elector = look_up("| reaches the bucket", &[yes(facts.reaches_bucket), yes(facts.quorum_lost)]);
                let reasons: Vec<_> = [voters[1], elector[1]].into_iter().filter(|why| !why.is_empty()).collect();
                (elector[0], Some(reasons.join(", and ")))
            };
            let electorate = facts.electorate();
            assert_eq!((electorate.name(), electorate.reason()), expected, "{facts:?}");
        }
    }

    #[test]
    fn the_voters_poll_exactly_while_a_delegation_is_in_force() {
        for facts in all_facts() {
            let polls = match facts.electorate() {
                Electorate::Voters => true,
                Electorate::Elector(why) | Electorate::Nobody(why, _) => {
                    matches!(why, NotVoters::TooFew | NotVoters::LaterPromise)
                }
            };
            assert_eq!(polls, facts.record == Record::InForce, "{facts:?}");
        }
    }

    #[test]
    fn the_bucket_never_decides_whether_the_voters_elect() {
        for facts in all_facts() {
            let other = Facts { reaches_bucket: !facts.reaches_bucket, ..facts };
            assert_eq!(facts.electorate() == Electorate::Voters, other.electorate() == Electorate::Voters, "{facts:?}");
        }
    }
}
