//! Compares the voters by the latencies that they report: who would commit fastest, and who is slow.

use netsy_api::ids::NodeId;
use std::collections::BTreeMap;
use std::time::Duration;

/// A latency is clearly worse than another if it is this many times as long, and longer by [`MARGIN`].
const FACTOR: u32 = 3;
const MARGIN: Duration = Duration::from_millis(30);
/// The margin for a node that is busy.
const BUSY_MARGIN: Duration = Duration::from_millis(150);

/// One voter's recent latencies.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Latencies {
    /// The median time of a local commit.
    pub(super) sync: Duration,
    pub(super) round_trips: BTreeMap<NodeId, RoundTrip>,
    /// Its disk does not keep up, so as Primary it would have to wait for that disk.
    pub(super) is_backlogged: bool,
    /// It uses much CPU time. Its own load then delays its responses, and that load would follow the leadership.
    pub(super) is_busy: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RoundTrip {
    pub(super) median: Duration,
    pub(super) least: Duration,
}

/// The voters that report, by name.
pub(super) type Voters = BTreeMap<NodeId, Latencies>;

/// Why a node is slow: its latency, and the best that other voters have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Slowness {
    Disk(Duration, Duration),
    Responses(Duration, Duration),
}

/// A leadership transfer that would shorten commits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Gain {
    pub(super) to: NodeId,
    pub(super) before: Duration,
    pub(super) after: Duration,
}

fn is_clearly_worse(latency: Duration, than: Duration, is_busy: bool) -> bool {
    latency >= than * FACTOR && latency >= than + if is_busy { BUSY_MARGIN } else { MARGIN }
}

/// The longer of the two nodes' measurements: a process that runs only at times sees no delay while it runs. Waiting
/// for a busy node rarely delays every request, whereas a slow link does.
fn round_trip(voters: &Voters, a: &NodeId, b: &NodeId) -> Option<Duration> {
    if a == b {
        return Some(Duration::ZERO);
    }
    let of_a = voters.get(a)?;
    let of_b = voters.get(b)?;
    let there = of_a.round_trips.get(b)?;
    let back = of_b.round_trips.get(a)?;
    Some(if of_a.is_busy || of_b.is_busy { there.least.max(back.least) } else { there.median.max(back.median) })
}

/// How long `primary` would wait for `quorum` durable copies (R5).
fn commit_latency(voters: &Voters, primary: &NodeId, quorum: usize) -> Option<Duration> {
    let copy = |(name, voter): (&NodeId, &Latencies)| Some(round_trip(voters, primary, name)? + voter.sync);
    let mut copies: Vec<Duration> = voters.iter().filter_map(copy).collect();
    copies.sort_unstable();
    let latency = *copies.get(quorum.checked_sub(1)?)?;
    let own = voters.get(primary)?;
    Some(if own.is_backlogged { latency.max(own.sync) } else { latency })
}

/// The voter under which commits would be clearly faster than under `primary`, if there is one.
pub(super) fn better_primary(voters: &Voters, primary: &NodeId, quorum: usize) -> Option<Gain> {
    let before = commit_latency(voters, primary, quorum)?;
    let is_busy = voters.get(primary)?.is_busy;
    let latencies =
        voters.iter().filter_map(|(name, voter)| Some((name, voter, commit_latency(voters, name, quorum)?)));
    let better = latencies.filter(|(.., after)| is_clearly_worse(before, *after, is_busy));
    let (to, _, after) = better.min_by_key(|(_, voter, after)| *after + voter.sync)?;
    Some(Gain { to: to.clone(), before, after })
}

/// Why `node` is clearly slower than other voters, if it is.
pub(super) fn slowness(voters: &Voters, node: &NodeId) -> Option<Slowness> {
    let own = voters.get(node)?;
    let others = || voters.iter().filter(|(name, _)| *name != node);
    let best_sync = others().map(|(_, other)| other.sync).min()?;
    if is_clearly_worse(own.sync, best_sync, own.is_busy) {
        return Some(Slowness::Disk(own.sync, best_sync));
    }
    let nearest =
        |from: &NodeId| others().filter(|(to, _)| *to != from).filter_map(|(to, _)| round_trip(voters, from, to)).min();
    let own_best = nearest(node)?;
    let best = others().filter_map(|(name, _)| nearest(name)).min()?;
    is_clearly_worse(own_best, best, own.is_busy).then_some(Slowness::Responses(own_best, best))
}

impl std::fmt::Display for Slowness {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let millis = |latency: &Duration| latency.as_micros().div_ceil(1_000);
        match self {
            Self::Disk(own, best) => {
                write!(f, "its disk takes {} ms to store a write, and another voter's {} ms", millis(own), millis(best))
            }
            Self::Responses(own, best) => write!(
                f,
                "a round trip to it takes {} ms, and between other voters {} ms: check its network and its CPU",
                millis(own),
                millis(best)
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(number: usize) -> NodeId {
        NodeId::new(format!("n{number}")).expect("valid")
    }

    fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    /// Each voter has a sync time, and a delay that it adds to every round trip.
    fn cluster(nodes: &[(u64, u64)]) -> Voters {
        let voter = |(a, &(sync, delay)): (usize, &(u64, u64))| {
            let trip = |(b, (_, other)): (usize, &(u64, u64))| {
                (name(b), RoundTrip { median: ms(delay + other + 1), least: ms(delay + other + 1) })
            };
            let round_trips = nodes.iter().enumerate().filter(|(b, _)| *b != a).map(trip).collect();
            (name(a), Latencies { sync: ms(sync), round_trips, ..Latencies::default() })
        };
        nodes.iter().enumerate().map(voter).collect()
    }

    fn successor(voters: &Voters) -> Option<NodeId> {
        better_primary(voters, &name(0), voters.len() / 2 + 1).map(|gain| gain.to)
    }

    fn slow(voters: &Voters) -> Vec<(usize, Slowness)> {
        (0..voters.len()).filter_map(|number| Some((number, slowness(voters, &name(number))?))).collect()
    }

    #[test]
    fn leadership_leaves_a_slow_link_for_the_voter_with_the_best_disk() {
        let voters = cluster(&[(1, 400), (9, 0), (1, 0)]);
        assert_eq!(successor(&voters), Some(name(2)));
        assert_eq!(slow(&voters), [(0, Slowness::Responses(ms(401), ms(1)))]);
        assert_eq!(successor(&cluster(&[(1, 0), (1, 400), (1, 0)])), None, "a slow replica delays no commit");
    }

    #[test]
    fn a_primary_with_a_slow_disk_stays_while_that_disk_keeps_up() {
        let mut voters = cluster(&[(200, 0), (1, 0), (2, 0)]);
        assert_eq!((successor(&voters), slow(&voters)), (None, vec![(0, Slowness::Disk(ms(200), ms(1)))]));
        voters.get_mut(&name(0)).expect("a voter").is_backlogged = true;
        assert_eq!(successor(&voters), Some(name(1)));
    }

    #[test]
    fn a_primary_that_runs_only_at_times_is_replaced_unless_its_own_load_is_the_cause() {
        let mut voters = cluster(&[(1, 0), (1, 0), (1, 0)]);
        for other in [1, 2] {
            let trips = &mut voters.get_mut(&name(other)).expect("a voter").round_trips;
            trips.insert(name(0), RoundTrip { median: ms(800), least: ms(100) });
        }
        assert_eq!(successor(&voters), Some(name(1)));
        voters.get_mut(&name(0)).expect("a voter").is_busy = true;
        assert_eq!((successor(&voters), slow(&voters)), (None, vec![]));
    }

    #[test]
    fn without_the_reports_of_a_quorum_nothing_moves() {
        let mut voters = cluster(&[(1, 400), (1, 0), (1, 0)]);
        voters.remove(&name(2));
        assert_eq!(better_primary(&voters, &name(0), 2), None);
    }

    #[test]
    fn no_transfer_is_followed_by_another_and_equal_voters_never_move() {
        let grades = [(1, 0), (1, 20), (1, 400), (25, 0), (200, 0), (200, 400)];
        for count in [3, 4, 5] {
            for draw in 0..grades.len().pow(count) {
                let nodes: Vec<_> =
                    (0..count).map(|node| grades[draw / grades.len().pow(node) % grades.len()]).collect();
                let voters = cluster(&nodes);
                let quorum = nodes.len() / 2 + 1;
                if nodes.iter().all(|node| *node == nodes[0]) {
                    assert_eq!((successor(&voters), slow(&voters)), (None, vec![]), "{nodes:?}");
                }
                let again = successor(&voters).and_then(|to| better_primary(&voters, &to, quorum));
                assert_eq!(again, None, "{nodes:?}");
            }
        }
    }
}
