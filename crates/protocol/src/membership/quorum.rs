//! Quorum sizes (section 2 of `docs/internals/protocol.md`).

pub use netsy_api::process::Voter;

/// The commit and election quorums that follow from a manifest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QuorumRule {
    /// `Qc`: the number of voters on which an entry must be durable (R5 a), or `None` if only uploads commit (R5 b).
    pub commit: Option<usize>,
    /// `Qe`: the number of promises that an election needs (R6).
    pub election: usize,
}

impl QuorumRule {
    /// Computes the quorums of `voters` voters from the manifest's `quorum` and `copies_min`.
    ///
    /// `quorum` is -1 for a majority, 0 for object storage, or N for receipts from N replicas. Other negative values
    /// are rejected when the configuration is read.
    pub fn new(voters: usize, quorum: i32, copies_min: usize) -> Self {
        let wanted = match quorum {
            0 => None,
            n if n > 0 => Some(n as usize + 1),
            _ => Some((voters / 2 + 1).max(copies_min)),
        };
        match wanted {
            Some(commit) if voters > 0 && commit <= voters => {
                Self { commit: Some(commit), election: voters - commit + 1 }
            }
            _ => Self { commit: None, election: 0 },
        }
    }

    /// Whether writes commit only through the bucket. An election then needs no voter's promise (`Qe` = 0).
    pub fn only_object_log(&self) -> bool {
        self.commit.is_none()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commit_and_election_quorums_always_intersect() {
        for voters in 0..=9 {
            for quorum in -1..=9 {
                for copies_min in 1..=4 {
                    let rule = QuorumRule::new(voters, quorum, copies_min);
                    match rule.commit {
                        Some(commit) => {
                            assert!(commit + rule.election > voters, "{voters} {quorum} {copies_min}");
                            assert!(commit <= voters && rule.election >= 1);
                        }
                        None => assert_eq!(rule.election, 0),
                    }
                }
            }
        }
    }

    #[test]
    fn quorum_sizes_match_the_documented_table() {
        let rule = |n, q, c| QuorumRule::new(n, q, c);
        assert_eq!(rule(3, -1, 2), QuorumRule { commit: Some(2), election: 2 });
        assert_eq!(rule(5, -1, 2), QuorumRule { commit: Some(3), election: 3 });
        assert_eq!(rule(5, 1, 2), QuorumRule { commit: Some(2), election: 4 });
        assert_eq!(rule(1, -1, 1), QuorumRule { commit: Some(1), election: 1 });
        // A lone voter with copies_min 2, quorum 0, no voters, Qc > n: only the bucket commits.
        for r in [rule(1, -1, 2), rule(3, 0, 2), rule(0, -1, 1), rule(2, 2, 1)] {
            assert!(r.only_object_log());
            assert_eq!(r.election, 0);
        }
    }
}
