//! Section 4: who is Primary, planned moves, graceful stops, who makes the snapshots.

use crate::bench::{Bench, holds, manifest, node, primary, process, replica, run, welcome};
use netsy_api::ids::{ChunkSeq, Incarnation, LogIndex, NodeId, Term};
use netsy_protocol::command::{Command, Report, StoreCall};
use netsy_protocol::config::Settings;
use netsy_protocol::engine::Creating;
use netsy_protocol::event::{Event, StoreResult, StreamId};
use netsy_protocol::message::{Alive, Beat, HandOverReason, Message, NodeReport, ToPrimary, ToReplica};
use netsy_protocol::mutant::Mutant;

#[test]
fn a_primary_that_is_told_of_the_next_one_steps_down_at_once() {
    let mut bench = primary(None);
    bench.hold_reads = true;
    bench.message(1, Message::Elected { term: Term(6), primary: process(2) });
    assert!(bench.seen.iter().any(|c| matches!(c, Command::StepDown { term: Term(5), .. })));
    assert!(bench.seen.iter().any(|c| matches!(c, Command::Follow { primary, .. } if *primary == node(2))));
    // An older one tells nothing.
    let mut bench = primary(None);
    bench.message(1, Message::Elected { term: Term(5), primary: process(2) });
    assert!(!bench.seen.iter().any(|c| matches!(c, Command::StepDown { .. })));
}

#[test]
fn a_primary_that_cannot_read_the_manifest_steps_down_at_the_word_of_a_later_term() {
    let mut bench = primary(None);
    bench.hold_reads = true;
    assert!(bench.append(11));
    bench.message(1, Message::Elected { term: Term(6), primary: process(2) });
    assert!(bench.seen.iter().any(|c| matches!(c, Command::StepDown { term: Term(5), .. })));
    assert_eq!(bench.engine.may_create(Term(5)), Creating::No);
    assert!(bench.seen.iter().any(|c| matches!(c, Command::Follow { primary, .. } if *primary == node(2))));
}

#[test]
fn who_has_left_follows_until_it_is_finished_and_takes_part_in_no_election() {
    let stopping = |voters: &[u8]| {
        let mut bench = Bench::with(manifest(5, 1, voters, -1), &[(1, 10)], 10, None, |bench| bench.elector = true);
        bench.pass(100);
        bench.tell(Event::Stop);
        bench.pass(500);
        bench
    };
    let left = |bench: &Bench| bench.seen.iter().filter(|c| matches!(c, Command::Left)).count();
    let elects = |bench: &Bench| bench.seen.iter().any(|c| matches!(c, Command::Report(Report::ElectionBegan { .. })));
    // Still a voter: it goes nowhere, and elects where that is needed.
    let mut bench = stopping(&[0, 1]);
    assert_eq!(left(&bench), 0);
    bench.message(1, Message::PromiseAsk { election: 1, term: Term(6) });
    assert!(bench.promised().is_some());
    // No voter any more. The last Primary goes: the bucket is the whole cluster, and there is nobody to elect.
    let mut bench = stopping(&[]);
    assert_eq!(left(&bench), 1);
    assert!(!bench.seen.iter().any(|c| matches!(c, Command::Stopped { .. })));
    bench.tell(Event::PeerDown(node(1)));
    bench.pass(3_000);
    bench.message(2, Message::PromiseAsk { election: 1, term: Term(6) });
    assert_eq!(bench.promised(), None);
    assert!(!elects(&bench) && bench.swaps.is_empty());
    bench.tell(Event::Finish);
    assert!(bench.seen.iter().any(|c| matches!(c, Command::Stopped { undone } if undone.is_empty())));
    assert_eq!(left(&bench), 1);
}

#[test]
fn the_last_primary_that_has_paused_writes_to_stop_waits_for_nobody() {
    let mut bench = Bench::new(manifest(5, 0, &[0], -1), &[(1, 10)], 10, None);
    // Longer than a new Primary waits for the leases of the one before.
    bench.pass(5_000);
    bench.hold_uploads = true;
    assert!(bench.append(11));
    bench.tell(Event::Stop);
    assert_eq!(bench.engine.may_create(Term(5)), Creating::Paused);
    // Another node is started while the last entries go up.
    bench.follow(1, 1, &[(1, 10)], 10);
    let next = bench.log_end.seq.next();
    bench.engine.chunk_landed(bench.now, Term(5), next, LogIndex(11));
    bench.pump();
    bench.pass(500);
    assert!(bench.manifest.voters.is_empty());
    assert!(bench.seen.iter().any(|c| matches!(c, Command::Left)));
}

#[test]
fn a_stop_does_not_wait_for_a_take_over_that_does_not_come_about() {
    // After all were stopped, or lost, the bucket has everything. A voter's copies may be needed.
    let nobody: &[u8] = &[];
    for (voters, goes) in [(nobody, true), (&[0, 1, 2][..], false)] {
        let mut bench = Bench::with(manifest(5, 0, voters, -1), &[(1, 10)], 5, None, |bench| {
            bench.hold_uploads = true;
            bench.log_end.last_index = LogIndex(8);
        });
        bench.tell(Event::Stop);
        bench.pass(6_000);
        assert!(!bench.leads());
        assert_eq!(bench.seen.iter().any(|c| matches!(c, Command::Left)), goes);
    }
}

#[test]
fn a_node_that_stops_does_not_wait_for_a_cluster_that_there_is_not() {
    // It cannot be made: the file that it is to begin with is none, for example.
    let mut bench = Bench::with(manifest(5, 1, &[1], -1), &[], 0, None, |bench| bench.hold_reads = true);
    bench.tell(Event::Stop);
    for _ in 0..10 {
        for call in std::mem::take(&mut bench.held_reads) {
            bench.tell(Event::StoreDone { call, result: StoreResult::Manifest(None) });
        }
        bench.pass(100);
    }
    assert!(bench.seen.iter().any(|c| matches!(c, Command::Left)));
}

fn report(n: u8) -> NodeReport {
    NodeReport {
        process: process(n),
        address: String::new(),
        promised: Term(5),
        end: run(1, 10),
        leads: None,
        hears: None,
        store_age: None,
        stopping: false,
    }
}

#[test]
fn who_came_is_elected_while_the_last_primary_that_stopped_finishes_its_requests() {
    let elects = |bench: &Bench| bench.seen.iter().any(|c| matches!(c, Command::Report(Report::ElectionBegan { .. })));
    // Their answers may take as long as a graceful stop may.
    for has_left in [false, true] {
        let mut last = manifest(5, 1, &[], -1);
        last.released = has_left.then_some(process(1).session);
        let mut bench = Bench::with(last, &[(1, 10)], 10, None, |bench| bench.elector = true);
        for _ in 0..20 {
            let leads = Some((Term(5), true));
            let report = NodeReport { leads, store_age: Some(0), stopping: has_left, ..report(1) };
            bench.message(1, Message::Report(report));
            bench.pass(100);
        }
        assert_eq!(elects(&bench), has_left);
    }
    // The same where that Primary is the Elector, too.
    let mut bench = Bench::with(manifest(5, 0, &[0], -1), &[(1, 10)], 10, None, |bench| bench.elector = true);
    bench.pass(5_000);
    bench.tell(Event::Stop);
    bench.pass(1_000);
    assert!(bench.seen.iter().any(|c| matches!(c, Command::Left)));
    assert!(!elects(&bench), "nobody is there");
    bench.message(1, Message::Report(report(1)));
    bench.pass(100);
    assert!(elects(&bench));
}

#[test]
fn an_elector_that_stops_ends_the_election_that_is_under_way() {
    let mut bench = Bench::with(manifest(5, 1, &[1, 2], -1), &[(1, 10)], 10, None, |bench| bench.elector = true);
    let go_on = |bench: &mut Bench| {
        for _ in 0..5 {
            let leads = Some((Term(5), true));
            bench.message(1, Message::Report(NodeReport { leads, store_age: Some(0), ..report(1) }));
            bench.pass(100);
        }
    };
    go_on(&mut bench);
    bench.tell(Event::Stop);
    go_on(&mut bench);
    assert!(bench.seen.iter().any(|c| matches!(c, Command::Left)));
    // The Primary stops, too.
    bench.message(1, Message::HandOver { term: Term(5), to: Some(node(2)), reason: HandOverReason::Planned });
    let election = bench.seen.iter().rev().find_map(|c| match c {
        Command::Send { message: Message::PromiseAsk { election, .. }, .. } => Some(*election),
        _ => None,
    });
    let election = election.expect("an election began");
    bench.tell(Event::Finish);
    let ended = |bench: &Bench| bench.seen.iter().any(|c| matches!(c, Command::Stopped { .. }));
    assert!(!ended(&bench), "n1 and n2 may have promised");
    for n in [1, 2] {
        let (term, process, end) = (Term(6), process(n), run(1, 10));
        let (stopping, store_age, building) = (n == 1, Some(0), false);
        bench.message(n, Message::Promised { election, term, process, end, stopping, store_age, building });
    }
    assert_eq!(bench.manifest.primary, process(2));
    bench.pass(300);
    assert!(ended(&bench));
}

#[test]
fn an_elector_that_cannot_be_marked_as_stopped_leaves_its_lock_to_others() {
    let mut bench = Bench::with(manifest(5, 1, &[1, 2], -1), &[(1, 10)], 10, None, |bench| bench.elector = true);
    let go_on = |bench: &mut Bench| {
        for _ in 0..5 {
            let leads = Some((Term(5), true));
            bench.message(1, Message::Report(NodeReport { leads, store_age: Some(0), ..report(1) }));
            bench.pass(100);
        }
    };
    go_on(&mut bench);
    bench.tell(Event::Stop);
    go_on(&mut bench);
    assert!(bench.seen.iter().any(|c| matches!(c, Command::Left)));
    bench.out = true;
    let before = bench.seen.len();
    bench.tell(Event::Finish);
    bench.pass(3_000);
    let after = &bench.seen[before..];
    assert!(!after.iter().any(|c| matches!(c, Command::Stopped { .. })));
    assert!(after.iter().any(|c| matches!(c, Command::Send { message: Message::ElectorResigns { .. }, .. })));
    let renews = |c: &Command| matches!(c, Command::Store { what: StoreCall::SwapLock { .. }, .. });
    assert!(!after.iter().any(renews), "nobody else could take it");
}

#[test]
fn an_elector_that_slept_takes_nobody_for_gone_before_it_could_hear_them() {
    let heard = |n: u8| {
        let leads = (n == 1).then_some((Term(5), true));
        Message::Report(NodeReport { leads, store_age: Some(0), ..report(n) })
    };
    for slept in [5_000, 200_000] {
        let voters = manifest(5, 1, &[0, 1, 2], -1);
        let mut bench = Bench::with(voters, &[(1, 10)], 10, None, |bench| bench.elector = true);
        for n in 1..4 {
            bench.message(n, heard(n));
        }
        bench.seen.clear();
        bench.now += slept;
        // n2 is heard first; the Primary, n1, and the learner, n3, are awake just as well.
        bench.message(2, heard(2));
        bench.tell(Event::Tick);
        let suspects = |c: &Command| matches!(c, Command::Send { message: Message::HearsAsk { .. }, .. });
        let removes = |c: &Command| matches!(c, Command::Report(Report::Deregistered(_)));
        assert!(!bench.seen.iter().any(|c| suspects(c) || removes(c)), "after {slept} ms");
    }
}

#[test]
fn a_learner_that_runs_again_after_a_long_time_is_not_taken_out_before_it_reports() {
    let mut bench = Bench::with(manifest(5, 1, &[0, 1], -1), &[(1, 10)], 10, None, |bench| bench.elector = true);
    let go_on = |bench: &mut Bench, halves: usize| {
        for _ in 0..halves {
            let leads = Some((Term(5), true));
            bench.message(1, Message::Report(NodeReport { leads, store_age: Some(0), ..report(1) }));
            bench.pass(500);
        }
    };
    bench.message(3, Message::Report(report(3)));
    bench.stopped = vec![3];
    go_on(&mut bench, 400);
    bench.stopped.clear();
    // It was started, and word of that is faster than its own.
    bench.message(1, Message::Elected { term: Term(6), primary: process(3) });
    go_on(&mut bench, 4);
    let removed = |c: &Command| matches!(c, Command::Report(Report::Deregistered(gone)) if *gone == node(3));
    assert!(!bench.seen.iter().any(removed));
}

/// To whom the Elector was asked to give the next term.
fn wished(bench: &Bench) -> Option<NodeId> {
    bench.seen.iter().find_map(|c| match c {
        Command::Send { message: Message::HandOver { to, .. }, .. } => to.clone(),
        _ => None,
    })
}

#[test]
fn a_primary_whose_disk_is_full_hands_over_to_one_that_can_write() {
    let mut bench = primary(None);
    bench.hold_disk = true;
    assert!(bench.append(11));
    // n1 and n2 hold the entry, which is thereby committed; n0's own disk has no room for it.
    bench.receipt(1, 1, 11);
    bench.receipt(2, 2, 11);
    assert_eq!(bench.shown(), 11);
    bench.tell(Event::DiskFull(true));
    bench.pass(500);
    assert_eq!(wished(&bench), None, "a disk may be full for a moment");
    for _ in 0..40 {
        bench.pass(100);
        bench.receipt(1, 1, 11);
        bench.receipt(2, 2, 11);
    }
    assert!(wished(&bench).is_some_and(|to| to != node(0)), "it hands over");
    assert_eq!(bench.engine.may_create(Term(5)), Creating::Paused);
}

/// A replica says whether its state is still being built.
fn says_building(bench: &mut Bench, stream: u64, building: bool) {
    let alive = Alive { building, ..Alive::default() };
    bench.tell(Event::FromReplica { stream: StreamId(stream), frame: ToPrimary::Alive(alive) });
}

#[test]
fn a_primary_hands_over_to_one_whose_state_is_built_if_there_is_one() {
    let next = |n1, n2| {
        let mut bench = primary(None);
        assert!(bench.append(11));
        bench.tell(Event::DiskFull(true));
        for _ in 0..40 {
            for (n, stream, building) in [(1, 1, n1), (2, 2, n2)] {
                bench.receipt(n, stream, 11);
                says_building(&mut bench, stream, building);
            }
            bench.pass(100);
        }
        wished(&bench)
    };
    assert_eq!(next(false, false), Some(node(2)));
    assert_eq!(next(false, true), Some(node(1)));
    assert_eq!(next(true, true), Some(node(2)), "there is no other");
    // An operator may want it all the same.
    let mut bench = Bench::with(manifest(5, 0, &[0, 1, 2], -1), &[(1, 10)], 10, None, |bench| bench.elector = true);
    bench.pass(100);
    bench.follow(1, 1, &[(1, 10)], 10);
    bench.follow(2, 2, &[(1, 10)], 10);
    says_building(&mut bench, 2, true);
    bench.tell(Event::MovePrimary(Some(node(2))));
    assert!(!bench.seen.iter().any(|c| matches!(c, Command::Report(Report::Declined(_)))));
}

#[test]
fn a_replica_gets_its_vote_once_its_state_is_built_unless_the_primary_is_alone() {
    let votes = |bench: &Bench, n| bench.manifest.names(&process(n).voter());
    // Longer than a new Primary waits for the leases of the one before.
    let go_on = |bench: &mut Bench, replicas: &[(u8, bool)]| {
        for _ in 0..40 {
            for (n, building) in replicas {
                bench.receipt(*n, u64::from(*n), 10);
                says_building(bench, u64::from(*n), *building);
            }
            bench.pass(100);
        }
    };
    let begin = |manifest, replicas: &[(u8, bool)]| {
        let mut bench = Bench::new(manifest, &[(1, 10)], 10, None);
        for (n, building) in replicas {
            bench.follow(*n, u64::from(*n), &[(1, 10)], 10);
            says_building(&mut bench, u64::from(*n), *building);
        }
        go_on(&mut bench, replicas);
        bench
    };
    let mut bench = begin(manifest(5, 0, &[0, 1], -1), &[(1, false), (2, true)]);
    assert!(votes(&bench, 1) && !votes(&bench, 2));
    go_on(&mut bench, &[(1, false), (2, false)]);
    assert!(votes(&bench, 2));
    go_on(&mut bench, &[(1, true), (2, true)]);
    assert!(votes(&bench, 1) && votes(&bench, 2), "nobody loses a vote for that");
    let bench = begin(manifest(5, 0, &[0], -1), &[(1, true)]);
    assert!(votes(&bench, 1), "nobody else could follow");
    // A vote that was lost with its database is no better.
    let mut lost = manifest(5, 0, &[0, 1, 2], -1);
    lost.voters[2].incarnation = Incarnation(99);
    let bench = begin(lost, &[(1, false), (2, true)]);
    assert!(votes(&bench, 2));
}

#[test]
fn a_replica_says_at_once_whether_its_state_is_still_being_built() {
    let (mut bench, stream) = replica(None, &[(1, 10)], 10, 10, run(1, 10), 10);
    for building in [true, false, true] {
        let before = bench.seen.len();
        bench.tell(Event::Building(building));
        bench.tell(Event::Building(building));
        let told = bench.seen[before..].iter().filter_map(|c| match c {
            Command::ToPrimary { frame: ToPrimary::Alive(alive), .. } => Some(alive.building),
            _ => None,
        });
        assert_eq!(told.collect::<Vec<_>>(), [building]);
    }
    // The next Primary hears it first of all.
    bench.tell(Event::StreamClosed(stream));
    bench.pass(100);
    let hello = bench.seen.iter().rev().find_map(|c| match c {
        Command::Follow { hello, .. } => Some(hello),
        _ => None,
    });
    assert!(hello.expect("it follows again").building);
}

#[test]
fn a_disk_that_has_room_again_keeps_its_primary() {
    let mut bench = primary(None);
    bench.tell(Event::DiskFull(true));
    bench.pass(800);
    bench.tell(Event::DiskFull(false));
    bench.pass(3_000);
    assert_eq!(wished(&bench), None);
    assert_eq!(bench.engine.may_create(Term(5)), Creating::Yes);
}

#[test]
fn no_hand_over_without_an_elector_or_object_storage() {
    // Nobody was heard as Elector.
    let mut bench = primary(None);
    bench.tell(Event::MovePrimary(Some(node(1))));
    assert_eq!(bench.engine.may_create(Term(5)), Creating::Yes);
    assert!(bench.seen.iter().any(|c| matches!(c, Command::Report(Report::Declined(_)))));
    // With one, writes pause; they go on when nothing comes of it.
    let mut bench = Bench::with(manifest(5, 0, &[0, 1, 2], -1), &[(1, 10)], 10, None, |bench| bench.elector = true);
    bench.pass(100);
    bench.follow(1, 1, &[(1, 10)], 10);
    bench.swap = Some(StoreResult::Unknown);
    bench.tell(Event::MovePrimary(Some(node(1))));
    assert_eq!(bench.engine.may_create(Term(5)), Creating::No, "it promised the next term to itself, the Elector");
    // Without object storage they do not pause.
    let mut bench = Bench::with(manifest(5, 0, &[0, 1, 2], -1), &[(1, 10)], 10, None, |bench| bench.elector = true);
    bench.pass(100);
    bench.follow(1, 1, &[(1, 10)], 10);
    bench.engine.chunk_failed(bench.now, Term(5));
    bench.tell(Event::MovePrimary(Some(node(1))));
    assert_eq!(bench.engine.may_create(Term(5)), Creating::Yes);
}

/// Whether it asked for another Primary, as it does not reach the bucket.
fn wishes_for_another(bench: &Bench) -> bool {
    bench.seen.iter().any(|c| {
        matches!(c, Command::Send { message: Message::HandOver { reason, .. }, .. }
            if *reason == HandOverReason::StoreUnreachable)
    })
}

#[test]
fn a_slow_read_beside_failing_uploads_deposes_no_primary_whose_quorum_commits() {
    let mut bench = Bench::new(manifest(5, 0, &[0, 1, 2], -1), &[(1, 10)], 10, None);
    bench.pass(5_050);
    bench.follow(1, 1, &[(1, 10)], 10);
    (bench.hold_uploads, bench.hold_reads) = (true, true);
    assert!(bench.append(11));
    for _ in 0..25 {
        bench.engine.chunk_failed(bench.now, Term(5));
        bench.pass(100);
        bench.receipt(1, 1, 11);
    }
    assert!(!wishes_for_another(&bench));
}

#[test]
fn a_primary_whose_uploads_alone_fail_asks_for_another_where_they_commit() {
    // The bucket answers everything else. A chunk lands after so many tries.
    let asks = |mutant, quorum, lands_after| {
        let mut bench = Bench::new(manifest(5, 0, &[0, 1, 2], quorum), &[(1, 10)], 10, mutant);
        // Its uploads fail out of step with the reads that succeed.
        bench.pass(5_050);
        bench.follow(1, 1, &[(1, 10)], 10);
        bench.hold_uploads = true;
        assert!(bench.append(11));
        for tries in 0..120 {
            bench.engine.chunk_failed(bench.now, Term(5));
            if tries == lands_after {
                bench.engine.chunk_landed(bench.now, Term(5), ChunkSeq(9), LogIndex(11));
            }
            bench.pass(100);
            bench.receipt(1, 1, 11);
        }
        wishes_for_another(&bench)
    };
    // Flaw 24.
    holds(Mutant::StoreLossKept, |mutant| asks(mutant, 0, u64::MAX));
    assert!(!asks(None, 0, 60));
    assert!(!asks(None, -1, u64::MAX), "the quorum commits: whoever is next would have to upload first");
}

#[test]
fn a_primary_whose_uploads_alone_fail_is_replaced_though_it_is_the_elector_too() {
    let mut bench = Bench::with(manifest(5, 0, &[0, 1, 2], 0), &[(1, 10)], 10, None, |bench| bench.elector = true);
    bench.pass(5_050);
    bench.follow(1, 1, &[(1, 10)], 10);
    bench.hold_uploads = true;
    assert!(bench.append(11));
    let replaced = (0..150).any(|_| {
        bench.engine.chunk_failed(bench.now, Term(5));
        bench.message(1, Message::Report(NodeReport { store_age: Some(0), ..report(1) }));
        bench.pass(100);
        bench.seen.iter().any(|c| matches!(c, Command::Report(Report::ElectionBegan { .. })))
    });
    assert!(replaced);
}

#[test]
fn a_late_quorum_is_forgotten_where_copies_count_no_more() {
    // An operator changes to quorum 0 because the voters are late. Later the Primary alone loses the bucket.
    let mut bench = primary(None);
    bench.hold_uploads = true;
    assert!(bench.append(11));
    bench.pass(600);
    assert!(bench.engine.status(bench.now).quorum_late);
    bench.hold_uploads = false;
    bench.tell(Event::SetCluster { quorum: Some(0), copies_min: None });
    bench.pass(300);
    assert_eq!(bench.manifest.quorum, 0);
    assert!(!bench.engine.status(bench.now).quorum_late);
    (bench.out, bench.hold_uploads) = (true, true);
    assert!(bench.append(12));
    bench.pass(5_000);
    assert!(wishes_for_another(&bench));
}

/// Writes without a pause: whenever the Primary looks, there is an entry that the replicas do not have yet.
fn write_on(bench: &mut Bench, entries: std::ops::Range<u64>) {
    for last in entries {
        assert!(bench.append(last));
        bench.pass(50);
        bench.receipt(1, 1, last);
        bench.receipt(2, 2, last);
    }
}

#[test]
fn writes_wait_for_the_quorum_again_though_they_never_pause() {
    let mut bench = primary(None);
    bench.hold_uploads = true;
    assert!(bench.append(11));
    bench.pass(600);
    assert!(bench.engine.status(bench.now).quorum_late);
    write_on(&mut bench, 12..52);
    assert!(!bench.engine.status(bench.now).quorum_late);
}

#[test]
fn rare_writes_to_slow_voters_do_not_change_their_way_each_time() {
    let mut bench = primary(None);
    // Every three seconds a write, which both replicas have after 0.7 s.
    for last in 11..31 {
        assert!(bench.append(last));
        for tenth in 0..30 {
            bench.pass(100);
            for (n, stream) in [(1, 1), (2, 2)] {
                says_building(&mut bench, stream, false);
                if tenth == 6 {
                    bench.receipt(n, stream, last);
                }
            }
        }
    }
    let late = bench.seen.iter().filter(|c| matches!(c, Command::Report(Report::QuorumLate))).count();
    assert!((1..6).contains(&late), "{late} times");
    assert!(bench.engine.status(bench.now).quorum_late);
    // It does not stay so.
    for _ in 0..60 {
        bench.pass(100);
        says_building(&mut bench, 1, false);
        says_building(&mut bench, 2, false);
    }
    assert!(!bench.engine.status(bench.now).quorum_late);
}

#[test]
fn a_replica_gets_its_vote_though_writes_never_pause() {
    let mut bench = Bench::new(manifest(5, 0, &[0, 1], -1), &[(1, 10)], 10, None);
    assert!(bench.append(11));
    bench.follow(1, 1, &[(1, 10)], 10);
    bench.follow(2, 2, &[(1, 10)], 10);
    write_on(&mut bench, 12..52);
    assert!(bench.manifest.names(&process(2).voter()));
}

#[test]
fn nobody_is_elected_for_a_primary_without_its_bucket_where_nothing_can_be_written_there() {
    for read_only in [false, true] {
        let mut bench = Bench::with(manifest(5, 1, &[0, 1, 2], 0), &[(1, 10)], 5, None, |bench| bench.elector = true);
        bench.read_only = read_only;
        for _ in 0..30 {
            let leads = Some((Term(5), true));
            bench.message(1, Message::Report(NodeReport { leads, ..report(1) }));
            bench.pass(100);
        }
        let before = bench.seen.len();
        bench.message(1, Message::HandOver { term: Term(5), to: None, reason: HandOverReason::StoreUnreachable });
        let elects = |c: &Command| matches!(c, Command::Report(Report::ElectionBegan { .. }));
        assert_eq!(bench.seen[before..].iter().any(elects), !read_only);
    }
}

#[test]
fn no_hand_over_begins_where_its_end_could_not_be_written() {
    // Its promises would bind the Primary, and writes would wait until another node is Elector.
    for read_only in [false, true] {
        let voters = manifest(5, 1, &[0, 1, 2], -1);
        let mut bench = Bench::with(voters, &[(1, 10)], 5, None, |bench| bench.elector = true);
        bench.read_only = read_only;
        for _ in 0..30 {
            let leads = Some((Term(5), true));
            bench.message(1, Message::Report(NodeReport { leads, ..report(1) }));
            bench.pass(100);
        }
        bench.message(1, Message::HandOver { term: Term(5), to: Some(node(2)), reason: HandOverReason::Planned });
        let elects = |c: &Command| matches!(c, Command::Report(Report::ElectionBegan { .. }));
        assert_eq!(bench.seen.iter().any(elects), !read_only);
    }
}

#[test]
fn a_node_that_stopped_and_runs_again_is_called_again() {
    let called = |bench: &Bench, n: u8| {
        let last = bench.seen.iter().rev().find_map(|c| match c {
            Command::Nodes(nodes) => nodes.iter().find(|known| known.node_id == node(n)).map(|known| !known.stopped),
            _ => None,
        });
        last.expect("nodes were told")
    };
    // n1 and n2 stopped a while ago, by their registrations, and were started again with the same databases.
    let mut bench = Bench::with(manifest(5, 3, &[0, 1, 2, 3], -1), &[(1, 10)], 5, None, |bench| bench.elector = true);
    bench.stopped = vec![1, 2];
    bench.pass(31_000);
    assert!(!called(&bench, 1) && !called(&bench, 2));
    bench.message(1, Message::Report(report(1)));
    assert!(called(&bench, 1), "it reports");
    bench.message(3, Message::Elected { term: Term(6), primary: process(2) });
    assert!(called(&bench, 2), "it was elected");
}

#[test]
fn a_replica_that_keeps_up_makes_the_snapshots_and_one_that_is_gone_does_not() {
    let told = |bench: &Bench| -> Vec<(u64, bool)> {
        let frames = bench.seen.iter().filter_map(|c| match c {
            Command::ToReplica { stream, frame: ToReplica::Beat(beat) } => Some((stream.0, beat.snapshots)),
            _ => None,
        });
        let all: Vec<_> = frames.collect();
        all[all.len().saturating_sub(2)..].to_vec()
    };
    let mut alone = Bench::new(manifest(5, 0, &[0], -1), &[(1, 10)], 10, None);
    alone.pass(6_000);
    assert!(alone.engine.makes_snapshots(), "nobody else is there");
    let mut bench = primary(None);
    let alive = |bench: &mut Bench, stream| {
        bench.tell(Event::FromReplica { stream: StreamId(stream), frame: ToPrimary::Alive(Alive::default()) });
    };
    for _ in 0..10 {
        alive(&mut bench, 1);
        alive(&mut bench, 2);
        bench.pass(200);
    }
    assert!(!bench.engine.makes_snapshots());
    assert_eq!(told(&bench), [(1, true), (2, false)]);
    bench.tell(Event::StreamClosed(StreamId(1)));
    for _ in 0..10 {
        alive(&mut bench, 2);
        bench.pass(200);
    }
    assert_eq!(told(&bench)[1], (2, true));
    bench.tell(Event::StreamClosed(StreamId(2)));
    bench.pass(1_000);
    assert!(bench.engine.makes_snapshots());
}

#[test]
fn a_replica_that_cannot_make_the_snapshots_hands_them_back() {
    let mut bench = primary(None);
    // Who can is asked; nobody: the Primary does it.
    for (n1, n2, maker) in [(true, true, Some(1)), (false, true, Some(2)), (true, true, Some(2)), (false, false, None)]
    {
        for _ in 0..5 {
            for (stream, can) in [(1, n1), (2, n2)] {
                let alive = Alive { no_snapshots: !can, ..Alive::default() };
                bench.tell(Event::FromReplica { stream: StreamId(stream), frame: ToPrimary::Alive(alive) });
            }
            bench.pass(200);
        }
        let asked = [1, 2].into_iter().find(|stream| bench.engine.beat(StreamId(*stream)).snapshots);
        assert_eq!((asked, bench.engine.makes_snapshots()), (maker, maker.is_none()), "{n1} {n2}");
    }

    let (mut bench, stream) = replica(None, &[(1, 10)], 10, 10, run(1, 10), 10);
    let beat = |bench: &mut Bench| {
        let beat = Beat { term: Term(5), commit: LogIndex(10), store_age: Some(0), watch_floor: None, snapshots: true };
        bench.tell(Event::FromPrimary { stream, frame: ToReplica::Beat(beat) });
        bench.engine.makes_snapshots()
    };
    assert!(beat(&mut bench));
    bench.tell(Event::SnapshotsFailed);
    assert!(!beat(&mut bench));
    let told = bench.seen.iter().rev().find_map(|c| match c {
        Command::ToPrimary { frame: ToPrimary::Alive(alive), .. } => Some(alive.no_snapshots),
        _ => None,
    });
    assert_eq!(told, Some(true), "at once");
    for _ in 0..600 {
        bench.pass(1_000);
        beat(&mut bench);
    }
    assert!(beat(&mut bench), "it may be well again");
}

#[test]
fn a_replica_that_lacks_much_is_sent_to_object_storage() {
    let sent_away = |bench: &mut Bench, n, stream, log: &[(u64, u64)], may_load| {
        bench.hello(n, stream, log, may_load);
        let to = StreamId(stream);
        let mut frames = bench.seen.iter().filter_map(|c| match c {
            Command::ToReplica { stream, frame } if *stream == to => Some(frame),
            _ => None,
        });
        matches!(frames.next_back(), Some(ToReplica::LoadObjectLog))
    };
    let mut bench = primary(None);
    assert!(!sent_away(&mut bench, 3, 3, &[], true), "nobody knows how much that is");
    // Four entries are not too much, five are.
    bench.engine.set_entry_bytes(Settings::default().stream_bytes_max / 4);
    assert!(!sent_away(&mut bench, 3, 4, &[(1, 6)], true));
    assert!(sent_away(&mut bench, 3, 5, &[(1, 5)], true));
    assert!(!sent_away(&mut bench, 3, 6, &[(1, 5)], false), "it was there, or does not reach it");
    // What is not in object storage is not to be had there.
    bench.hold_uploads = true;
    assert!(bench.append(20));
    assert!(!sent_away(&mut bench, 3, 7, &[(1, 6)], true));
    bench.engine.chunk_failed(bench.now, Term(5));
    assert!(!sent_away(&mut bench, 3, 8, &[(1, 5)], true), "it does not answer");
}

#[test]
fn a_replica_that_was_sent_to_object_storage_is_streamed_the_rest() {
    let (mut bench, stream) = replica(None, &[(1, 10)], 10, 10, run(1, 10), 10);
    let last = |bench: &Bench| {
        let mut hellos = bench.seen.iter().filter_map(|c| match c {
            Command::Follow { stream, hello, .. } => Some((*stream, hello.may_load)),
            _ => None,
        });
        hellos.next_back().expect("it follows")
    };
    assert!(last(&bench).1);
    bench.tell(Event::FromPrimary { stream, frame: ToReplica::LoadObjectLog });
    bench.pass(100);
    assert!(bench.seen.iter().any(|c| matches!(c, Command::Store { what: StoreCall::LoadLog, .. })));
    let (again, may_load) = last(&bench);
    assert!(again != stream && !may_load, "once: or it would never follow a Primary that writes faster than it reads");
    bench.tell(welcome(again, 10, run(1, 10), 10));
    bench.tell(Event::StreamClosed(again));
    bench.pass(100);
    assert!(last(&bench).1, "the next time");
    // Without object storage it does not ask to be sent there.
    let (at, _) = last(&bench);
    bench.engine.chunk_failed(bench.now, Term(5));
    bench.hold_reads = true;
    bench.tell(Event::StreamClosed(at));
    bench.pass(100);
    assert!(!last(&bench).1);
}

#[test]
fn a_primary_whose_long_entry_is_on_its_way_is_not_silent() {
    let (mut bench, stream) = replica(None, &[(1, 10)], 10, 10, run(1, 10), 10);
    let left = |bench: &Bench| bench.seen.iter().any(|c| matches!(c, Command::CloseStream(id) if *id == stream));
    for _ in 0..30 {
        bench.pass(100);
        bench.engine.heard(bench.now, stream);
    }
    assert!(!left(&bench));
    bench.pass(1_200);
    assert!(left(&bench));
}

#[test]
fn a_primary_whose_disk_hangs_hands_over() {
    let hands_over = |bench: &Bench| {
        bench.seen.iter().any(|c| matches!(c, Command::Send { message: Message::HandOver { to: Some(_), .. }, .. }))
    };
    let mut bench = primary(None);
    bench.pass(300);
    bench.hold_disk = true;
    assert!(bench.append(11));
    bench.receipt(1, 1, 11);
    bench.receipt(2, 2, 11);
    assert_eq!(bench.shown(), 11, "the others are enough");
    for _ in 0..30 {
        // They are there, and so is the Elector.
        bench.pass(100);
        for (n, stream) in [(1, 1), (2, 2)] {
            bench.receipt(n, stream, 11);
        }
    }
    let told = |bench: &Bench| {
        let told = bench.seen.iter().filter_map(|c| match c {
            Command::Report(Report::DiskHangs(hangs)) => Some(*hangs),
            _ => None,
        });
        told.collect::<Vec<_>>()
    };
    assert!(!hands_over(&bench), "it may be slow");
    assert!(told(&bench).is_empty());
    for _ in 0..30 {
        bench.pass(100);
        for (n, stream) in [(1, 1), (2, 2)] {
            bench.receipt(n, stream, 11);
        }
    }
    assert!(hands_over(&bench));
    assert_eq!(told(&bench), [true], "once");
}

#[test]
fn a_primary_whose_disk_hangs_with_what_the_engine_did_not_ask_for_hands_over() {
    let hands_over = |bench: &Bench| {
        bench.seen.iter().any(|c| matches!(c, Command::Send { message: Message::HandOver { to: Some(_), .. }, .. }))
    };
    let mut bench = primary(None);
    bench.pass(300);
    let mut go_on = |task: Option<u64>| {
        bench.tell(Event::DiskTask(task));
        bench.pass(100);
        for (n, stream) in [(1, 1), (2, 2)] {
            bench.receipt(n, stream, 10);
        }
        hands_over(&bench)
    };
    for task in 0..60 {
        assert!(!go_on(Some(task)), "it deletes much, and each delete is soon done");
    }
    for _ in 0..30 {
        assert!(!go_on(Some(60)), "it may be slow");
    }
    // Writes wait for the log thread: the engine does not hear of them.
    assert!((0..30).any(|_| go_on(Some(60))));
}

#[test]
fn a_disk_does_not_hang_while_the_process_stands_still() {
    let mut bench = primary(None);
    bench.pass(300);
    bench.hold_disk = true;
    assert!(bench.append(11));
    bench.pass(300);
    // It is stopped in the middle of a sync (SIGSTOP), and the first tick comes before the log thread has said anything.
    bench.now += 60_000;
    bench.pass(300);
    bench.sync();
    bench.pass(300);
    assert!(!bench.seen.iter().any(|c| matches!(c, Command::Report(Report::DiskHangs(_)))));
}

#[test]
fn a_node_whose_disk_takes_nothing_does_not_keep_the_term_that_it_is_to_lead() {
    let elected = || {
        let bench = Bench::with(manifest(5, 0, &[0, 1, 2], -1), &[(1, 10)], 10, None, |b| b.hold_disk = true);
        assert!(bench.leads());
        bench
    };
    let steps_down = |bench: &Bench| bench.seen.iter().any(|c| matches!(c, Command::StepDown { term: Term(5), .. }));
    let followed = |bench: &mut Bench, ms: u64| {
        for _ in 0..ms / 100 {
            bench.pass(100);
            bench.receipt(1, 1, 10);
        }
    };
    let mut hangs = elected();
    hangs.follow(1, 1, &[(1, 10)], 10);
    followed(&mut hangs, 3_000);
    assert!(!steps_down(&hangs), "it may be slow");
    followed(&mut hangs, 2_000);
    assert!(steps_down(&hangs));
    let mut full = elected();
    full.follow(1, 1, &[(1, 10)], 10);
    full.tell(Event::DiskFull(true));
    followed(&mut full, 1_500);
    assert!(steps_down(&full));
    let mut alone = elected();
    alone.tell(Event::DiskFull(true));
    alone.pass(10_000);
    assert!(!steps_down(&alone), "nobody else is there: it leads once it can");
}

#[test]
fn a_node_that_is_not_known_is_looked_up_at_once() {
    // Nodes that start together read the registrations before all are there.
    let (mut bench, _) = replica(None, &[(1, 10)], 10, 10, run(1, 10), 10);
    let mut lists = |event: Event| {
        let before = bench.seen.len();
        bench.tell(event);
        bench.pass(100);
        let new = &bench.seen[before..];
        new.iter().filter(|c| matches!(c, Command::Store { what: StoreCall::ListNodes, .. })).count()
    };
    assert_eq!(lists(Event::PeerUp(node(1))), 0, "known");
    assert_eq!(lists(Event::PeerUp(node(7))), 1);
    let elected =
        |n| Event::Message { from: node(2), message: Message::Elected { term: Term(n), primary: process(n as u8) } };
    assert_eq!(lists(elected(8)), 1, "who is elected has to be called");
}
