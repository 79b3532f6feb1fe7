//! Finds the members of a stopped etcd cluster whose data has diverged.

use super::error::{ImportError, Result};
use netsy_bucket::control::import::{Digests, EtcdMember, ImportReport};
use netsy_objects::layout::MemberId;

/// What one member has learned from the reports of all voters.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Comparison {
    /// The members whose data differs from that of a majority.
    pub outvoted: Vec<MemberId>,
    /// The number of other members that have the same data, as far as both have any.
    pub confirmations: usize,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Likeness {
    Same,
    Different,
    /// They have no revision in common, or one has no digests.
    Unknown,
}

/// `None` until every member has hashed what it shares with every other. Fails if members differ, and no majority decides.
pub fn compare(own: MemberId, reports: &[&ImportReport], voters: &[EtcdMember]) -> Result<Option<Comparison>> {
    let mut differing = vec![];
    let mut confirmations = 0;
    for (at, first) in reports.iter().enumerate() {
        for second in &reports[at + 1..] {
            let pair = [first.directory.member_id, second.directory.member_id];
            match likeness(first, second) {
                None => return Ok(None),
                Some(Likeness::Same) => confirmations += usize::from(pair.contains(&own)),
                Some(Likeness::Different) => differing.push(pair),
                Some(Likeness::Unknown) => {}
            }
        }
    }
    let is_outvoted = |id: &MemberId| differing.iter().filter(|pair| pair.contains(id)).count() * 2 > reports.len();
    // A release that writes no digests would wait for the outvoted member to import.
    let can_outvote = reports.iter().all(|report| report.digests.is_some());
    let outvoted: Vec<_> = reports.iter().map(|report| report.directory.member_id).filter(is_outvoted).collect();
    let is_decided = can_outvote && outvoted.len() * 2 < reports.len();
    match differing.iter().find(|pair| !is_decided || !pair.iter().any(is_outvoted)) {
        Some(pair) => Err(ImportError::Diverged { first: name(pair[0], voters), second: name(pair[1], voters) }),
        None => Ok(Some(Comparison { outvoted, confirmations })),
    }
}

/// The member's name and ID, quoted for a message.
pub fn name(id: MemberId, voters: &[EtcdMember]) -> String {
    let name = voters.iter().find(|voter| voter.id == id).map_or("", |voter| voter.name.as_str());
    format!("{name:?} ({:x})", id.0)
}

/// `None` if a hash is still missing.
fn likeness(first: &ImportReport, second: &ImportReport) -> Option<Likeness> {
    let (Some(ours), Some(theirs)) = (&first.digests, &second.digests) else { return Some(Likeness::Unknown) };
    if contradicts(first, ours, second, theirs) || contradicts(second, theirs, first, ours) {
        return Some(Likeness::Different);
    }
    let Some(span) = ours.span.shared_with(theirs.span) else { return Some(Likeness::Unknown) };
    Some(if ours.of_keys(span)? == theirs.of_keys(span)? { Likeness::Same } else { Likeness::Different })
}

/// Whether `later` has applied every entry that `earlier` has, and yet lacks their effect.
fn contradicts(earlier: &ImportReport, before: &Digests, later: &ImportReport, after: &Digests) -> bool {
    let earlier = &earlier.directory;
    let later = &later.directory;
    // With pending entries, a database may be further than its index says.
    if earlier.last_pending != 0 || earlier.applied > later.applied {
        return false;
    }
    let is_level = earlier.applied == later.applied && later.last_pending == 0;
    before.span.revision > after.span.revision || (is_level && before.leases_and_auth != after.leases_and_auth)
}

#[cfg(test)]
mod tests {
    use super::*;
    use netsy_api::ids::{Nonce, UnixMillis};
    use netsy_bucket::control::import::{DirectorySummary, KeysDigest, Span};

    /// An applied index, a revision, and the hash of the keys up to revision 5. An empty hash stands for an older release.
    type Member = (u64, i64, &'static str);

    fn report(id: u64, (applied, revision, hash): Member) -> ImportReport {
        let directory = DirectorySummary {
            cluster_id: MemberId(9),
            member_id: MemberId(id),
            restored: false,
            contents: String::new(),
            written_at: UnixMillis(1),
            applied,
            last_pending: 0,
        };
        let span = |revision| Span { compacted: 0, revision };
        let keys = [5, revision].map(|revision| KeysDigest { span: span(revision), hash: hash.into() }).to_vec();
        let mut report = ImportReport::new(directory, Nonce(1));
        report.digests =
            (!hash.is_empty()).then_some(Digests { span: span(revision), leases_and_auth: String::new(), keys });
        report
    }

    fn compared(members: &[Member]) -> Result<Option<Comparison>> {
        let reports: Vec<_> = (1..).zip(members).map(|(id, member)| report(id, *member)).collect();
        compare(MemberId(1), &reports.iter().collect::<Vec<_>>(), &[])
    }

    fn outvoted(members: &[Member]) -> Vec<u64> {
        compared(members).unwrap().unwrap().outvoted.iter().map(|id| id.0).collect()
    }

    #[test]
    fn a_majority_outvotes_a_diverged_member() {
        assert_eq!(outvoted(&[(9, 5, "a"), (9, 5, "b"), (9, 5, "a")]), [2]);
        assert_eq!(outvoted(&[(12, 7, "b"), (9, 5, "a"), (12, 7, "a")]), [1]);
        // It has skipped a write.
        assert_eq!(outvoted(&[(9, 7, "a"), (9, 7, "a"), (10, 5, "a")]), [3]);
    }

    #[test]
    fn members_that_differ_without_a_majority_are_refused() {
        let a = (9, 5, "a");
        let b = (9, 5, "b");
        let c = (9, 5, "c");
        let old = (9, 5, "");
        for members in [&[a, b][..], &[a, b, c], &[a, b, old], &[a, a, b, b], &[a, a, a, b, old]] {
            assert!(matches!(compared(members), Err(ImportError::Diverged { .. })), "{members:?}");
        }
    }

    #[test]
    fn only_what_was_compared_counts_as_confirmed() {
        let expected = Comparison { outvoted: vec![], confirmations: 1 };
        assert_eq!(compared(&[(12, 7, "a"), (9, 5, "a"), (12, 7, "")]).unwrap(), Some(expected));
        // The first has not hashed revision 6 yet.
        assert_eq!(compared(&[(12, 7, "a"), (10, 6, "a")]).unwrap(), None);
    }
}
