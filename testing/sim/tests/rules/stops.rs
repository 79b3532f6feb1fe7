//! Section 4 of docs/internals/protocol.md: graceful shutdown.

use crate::rules::bench::{Bench, manifest, node, process, run};
use netsy_api::ids::{LogIndex, Term};
use netsy_protocol::command::{BucketCall, Command, Report};
use netsy_protocol::config::Settings;
use netsy_protocol::engine::Creating;
use netsy_protocol::event::{BucketResult, Event};
use netsy_protocol::message::{Message, NodeReport, PeerMessage, TransferReason};

#[test]
fn a_node_that_has_left_follows_until_it_exits_but_joins_no_election() {
    let stopping = |voters: &[u8]| {
        let mut bench = Bench::with(manifest(5, 1, voters, -1), &[(1, 10)], 10, |bench| bench.elector = true);
        bench.advance(100);
        bench.handle(Event::Stop);
        bench.advance(500);
        bench
    };
    let left = |bench: &Bench| bench.seen.iter().filter(|c| matches!(c, Command::Left)).count();
    let elects = |bench: &Bench| bench.seen.iter().any(|c| matches!(c, Command::Report(Report::ElectionBegan { .. })));
    // While it is a voter, it does not leave, and still gives promises.
    let mut bench = stopping(&[0, 1]);
    assert_eq!(left(&bench), 0);
    bench.message(1, Message::PromiseAsk { election: 1, term: Term(6) });
    assert!(bench.promised().is_some());
    // It is no longer a voter. When the last Primary exits, only the bucket remains and there is nobody to elect.
    let mut bench = stopping(&[]);
    assert_eq!(left(&bench), 1);
    assert!(!bench.seen.iter().any(|c| matches!(c, Command::Stopped { .. })));
    bench.handle(Event::PeerDown(node(1)));
    bench.advance(3_000);
    bench.message(2, Message::PromiseAsk { election: 1, term: Term(6) });
    assert_eq!(bench.promised(), None);
    assert!(!elects(&bench) && bench.swaps.is_empty());
    bench.handle(Event::Finish);
    assert!(bench.seen.iter().any(|c| matches!(c, Command::Stopped { undone: None })));
    assert_eq!(left(&bench), 1);
}

#[test]
fn the_last_primary_that_has_paused_writes_to_stop_waits_for_nobody() {
    let mut bench = Bench::new(manifest(5, 0, &[0], -1), &[(1, 10)], 10);
    // Longer than a new Primary waits for its predecessor's read lease.
    bench.advance(5_000);
    bench.hold_uploads = true;
    assert!(bench.append(11));
    bench.handle(Event::Stop);
    assert_eq!(bench.engine.may_create(Term(5)), Creating::Paused);
    // Another node starts while the last entries are being uploaded.
    bench.follow(1, 1, &[(1, 10)], 10);
    let next = bench.log_end.seq.next();
    bench.engine.step(bench.now, Event::ChunkUploaded { term: Term(5), seq: next, last: LogIndex(11) });
    bench.pump();
    bench.advance(500);
    assert!(bench.manifest.voters.is_empty());
    assert!(bench.seen.iter().any(|c| matches!(c, Command::Left)));
}

/// What the stop has left undone.
pub fn undone(bench: &Bench) -> &str {
    let stopped = bench.seen.iter().find_map(|c| if let Command::Stopped { undone } = c { Some(undone) } else { None });
    stopped.expect("it has stopped").as_deref().unwrap_or_default()
}

#[test]
fn a_primary_that_times_out_reports_only_entries_that_are_not_uploaded() {
    for (hold_uploads, text) in [(true, "entries after 10 may not be"), (false, "every entry is uploaded")] {
        let mut bench = Bench::new(manifest(5, 0, &[0], -1), &[(1, 10)], 10);
        bench.advance(5_000);
        // The swap that empties the voters fails, and the read that would settle it gets no response.
        (bench.hold_uploads, bench.read_only, bench.hold_reads) = (hold_uploads, true, true);
        assert!(bench.append(11));
        bench.handle(Event::Stop);
        bench.advance(Settings::default().drain_timeout + 100);
        assert!(undone(&bench).contains(text), "{}", undone(&bench));
    }
}

#[test]
fn a_stop_that_has_begun_takes_up_a_later_request_for_the_bucket_check() {
    let mut bench = Bench::new(manifest(5, 0, &[0], -1), &[(1, 10)], 10);
    bench.advance(5_000);
    bench.hold_uploads = true;
    assert!(bench.append(11));
    bench.handle(Event::Stop);
    bench.engine.step(bench.now, Event::StopWithBucketCheck);
    // This one withdraws nothing.
    bench.handle(Event::Stop);
    bench
        .engine
        .step(bench.now, Event::ChunkUploaded { term: Term(5), seq: bench.log_end.seq.next(), last: LogIndex(11) });
    bench.advance(500);
    assert_eq!((bench.engine.bucket_check_requested(), bench.manifest.voters.len()), (Some(Term(5)), 1));
    bench.engine.step(bench.now, Event::BucketChecked(Term(5)));
    bench.advance(500);
    assert!(bench.manifest.voters.is_empty());
}

#[test]
fn shutdown_does_not_wait_for_a_stalled_takeover() {
    // Without voters, the bucket has everything and the node may leave. A voter's log may still be needed.
    let nobody: &[u8] = &[];
    for (voters, goes) in [(nobody, true), (&[0, 1, 2][..], false)] {
        let mut bench = Bench::with(manifest(5, 0, voters, -1), &[(1, 10)], 5, |bench| {
            bench.hold_uploads = true;
            bench.log_end.last_index = LogIndex(8);
        });
        bench.handle(Event::Stop);
        bench.advance(6_000);
        assert!(!bench.leads());
        assert_eq!(bench.seen.iter().any(|c| matches!(c, Command::Left)), goes);
    }
}

#[test]
fn shutdown_does_not_wait_for_a_cluster_that_does_not_exist() {
    // The cluster cannot be created, for example because its bootstrap file is invalid.
    let mut bench = Bench::with(manifest(5, 1, &[1], -1), &[], 0, |bench| bench.hold_reads = true);
    bench.handle(Event::Stop);
    for _ in 0..10 {
        for call in std::mem::take(&mut bench.held_reads) {
            bench.handle(Event::BucketDone { call, result: BucketResult::Manifest(None) });
        }
        bench.advance(100);
    }
    assert!(bench.seen.iter().any(|c| matches!(c, Command::Left)));
}

pub fn report(n: u8) -> NodeReport {
    NodeReport {
        process: process(n),
        address: String::new(),
        promised: Term(5),
        end: run(1, 10),
        leads: None,
        hears: None,
        bucket_age: None,
        stopping: false,
    }
}

#[test]
fn a_new_node_is_elected_while_the_last_primary_drains_its_requests() {
    let elects = |bench: &Bench| bench.seen.iter().any(|c| matches!(c, Command::Report(Report::ElectionBegan { .. })));
    // Those requests may take as long as the whole graceful shutdown.
    for has_left in [false, true] {
        let mut last = manifest(5, 1, &[], -1);
        last.released = has_left.then_some(process(1).session);
        let mut bench = Bench::with(last, &[(1, 10)], 10, |bench| bench.elector = true);
        for _ in 0..20 {
            let leads = Some((Term(5), true));
            let report = NodeReport { leads, bucket_age: Some(0), stopping: has_left, ..report(1) };
            bench.message(1, Message::Report(report));
            bench.advance(100);
        }
        assert_eq!(elects(&bench), has_left);
    }
    // The same where that Primary is the Elector, too.
    let mut bench = Bench::with(manifest(5, 0, &[0], -1), &[(1, 10)], 10, |bench| bench.elector = true);
    bench.advance(5_000);
    bench.handle(Event::Stop);
    bench.advance(1_000);
    assert!(bench.seen.iter().any(|c| matches!(c, Command::Left)));
    assert!(!elects(&bench), "nobody is there");
    bench.message(1, Message::Report(report(1)));
    bench.advance(100);
    assert!(elects(&bench));
}

/// n0 is the Elector, and has left the cluster that n1 leads.
fn stopping_elector() -> Bench {
    let mut bench = Bench::with(manifest(5, 1, &[1, 2], -1), &[(1, 10)], 10, |bench| bench.elector = true);
    let proceed = |bench: &mut Bench| {
        for _ in 0..5 {
            let leads = Some((Term(5), true));
            bench.message(1, Message::Report(NodeReport { leads, bucket_age: Some(0), ..report(1) }));
            bench.advance(100);
        }
    };
    proceed(&mut bench);
    bench.handle(Event::Stop);
    proceed(&mut bench);
    assert!(bench.seen.iter().any(|c| matches!(c, Command::Left)));
    bench
}

#[test]
fn a_stopping_elector_completes_its_election() {
    let mut bench = stopping_elector();
    // The Primary stops, too.
    bench.message(1, Message::HandOver { term: Term(5), to: Some(node(2)), reason: TransferReason::Planned });
    let election = bench.seen.iter().rev().find_map(|c| match c {
        Command::Send { message: PeerMessage::Core(Message::PromiseAsk { election, .. }), .. } => Some(*election),
        _ => None,
    });
    let election = election.expect("an election began");
    bench.handle(Event::Finish);
    let ended = |bench: &Bench| bench.seen.iter().any(|c| matches!(c, Command::Stopped { .. }));
    assert!(!ended(&bench), "n1 and n2 may have promised");
    for n in [1, 2] {
        let (term, process, end) = (Term(6), process(n), run(1, 10));
        let (stopping, bucket_age, building) = (n == 1, Some(0), false);
        bench.message(n, Message::Promised { election, term, process, end, stopping, bucket_age, building });
    }
    assert_eq!(bench.manifest.primary, process(2));
    bench.advance(300);
    assert!(ended(&bench));
}

#[test]
fn an_elector_that_cannot_be_marked_as_stopped_leaves_its_lock_to_others() {
    let mut bench = stopping_elector();
    bench.bucket_down = true;
    let before = bench.seen.len();
    bench.handle(Event::Finish);
    bench.advance(3_000);
    let after = &bench.seen[before..];
    assert!(!after.iter().any(|c| matches!(c, Command::Stopped { .. })));
    assert!(
        after
            .iter()
            .any(|c| matches!(c, Command::Send { message: PeerMessage::Core(Message::ElectorResigns { .. }), .. }))
    );
    let renews = |c: &Command| matches!(c, Command::Bucket { what: BucketCall::SwapLock { .. }, .. });
    assert!(!after.iter().any(renews), "nobody else could take it");
}
