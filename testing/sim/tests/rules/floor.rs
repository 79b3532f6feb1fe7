//! Coordinated compaction: every node first refuses new watches below a floor, and then the Primary compacts.

use crate::rules::bench::{Bench, primary, replica, run};
use netsy_api::ids::Revision;
use netsy_protocol::command::Command;
use netsy_protocol::event::{Event, StreamId};
use netsy_protocol::message::{ReplicaHeartbeat, ToPrimary, ToReplica};

/// Delivers a replica's heartbeat, with the lowest revision that its watches need and its current floor.
fn alive(bench: &mut Bench, stream: u64, lowest: Option<i64>, floor: Option<i64>) {
    let alive = ReplicaHeartbeat {
        watch_lowest: lowest.map(Revision),
        watch_floor: floor.map(Revision),
        ..ReplicaHeartbeat::default()
    };
    bench.handle(Event::FromReplica { stream: StreamId(stream), frame: ToPrimary::Alive(alive) });
}

fn compacted(bench: &Bench) -> Vec<i64> {
    let revision = |c: &Command| match c {
        Command::Compact(revision) => Some(revision.0),
        _ => None,
    };
    bench.seen.iter().filter_map(revision).collect()
}

#[test]
fn nothing_that_a_watch_needs_is_compacted() {
    let mut bench = primary();
    alive(&mut bench, 1, Some(40), None);
    alive(&mut bench, 2, None, None);
    bench.handle(Event::CompactWanted(Revision(50)));
    assert!(bench.seen.iter().any(|c| matches!(c, Command::RefuseWatchesBelow(Revision(40)))));
    let told = |c: &Command| match c {
        Command::ToReplica { frame: ToReplica::Beat(beat), .. } => beat.watch_floor,
        _ => None,
    };
    assert_eq!(bench.seen.iter().filter_map(told).collect::<Vec<_>>(), [Revision(40); 2]);
    bench.handle(Event::WatchFloorSet { floor: Revision(40), lowest: None });
    alive(&mut bench, 1, Some(40), Some(40));
    assert!(compacted(&bench).is_empty(), "n2 may still take a watch from below");
    // n2 accepted such a watch before it learned of the floor.
    alive(&mut bench, 2, Some(35), Some(40));
    assert_eq!(compacted(&bench), [35_i64]);
}

#[test]
fn a_dead_node_does_not_block_compaction() {
    let mut bench = primary();
    alive(&mut bench, 2, Some(5), None);
    // n2's watch counts only while its heartbeats are recent.
    for (wanted, floor) in [(50, 5), (60, 60)] {
        bench.handle(Event::CompactWanted(Revision(wanted)));
        bench.handle(Event::WatchFloorSet { floor: Revision(floor), lowest: None });
        for _ in 0..12 {
            bench.advance(100);
            alive(&mut bench, 1, None, Some(floor));
        }
    }
    assert_eq!(compacted(&bench), [5_i64, 60]);
}

#[test]
fn a_late_result_for_an_earlier_floor_hides_no_watch() {
    let (mut bench, _) = replica(&[(1, 10)], 10, 10, run(1, 10), 10);
    // No watch existed when floor 50 was set. Then a watch from 55 began, and floor 60 was set but reported first.
    bench.handle(Event::WatchFloorSet { floor: Revision(60), lowest: Some(Revision(55)) });
    bench.handle(Event::WatchFloorSet { floor: Revision(50), lowest: None });
    let told = |c: &Command| match c {
        Command::ToPrimary { frame: ToPrimary::Alive(alive), .. } => Some((alive.watch_floor, alive.watch_lowest)),
        _ => None,
    };
    let last = bench.seen.iter().rev().find_map(told);
    assert_eq!(last, Some((Some(Revision(60)), Some(Revision(55)))));
}

#[test]
fn compaction_waits_briefly_for_a_disconnected_replica() {
    let begun = || {
        let mut bench = primary();
        alive(&mut bench, 2, Some(40), None);
        bench.handle(Event::StreamClosed(StreamId(2)));
        bench.handle(Event::CompactWanted(Revision(50)));
        bench.handle(Event::WatchFloorSet { floor: Revision(50), lowest: None });
        alive(&mut bench, 1, None, Some(50));
        assert!(compacted(&bench).is_empty(), "n2 was heard just now");
        bench
    };
    let mut bench = begun();
    bench.follow(2, 3, &[(1, 10)], 10);
    alive(&mut bench, 3, Some(40), Some(50));
    assert_eq!(compacted(&bench), [40_i64]);
    // If n2 does not come back, compaction proceeds without it.
    let mut bench = begun();
    for _ in 0..12 {
        bench.advance(100);
        alive(&mut bench, 1, None, Some(50));
    }
    assert_eq!(compacted(&bench), [50_i64]);
}
