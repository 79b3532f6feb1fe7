//! R6: who is elected, and when.

use crate::rules::bench::{Bench, election, holds, manifest, node, process, run};
use netsy_api::ids::{Nonce, Term};
use netsy_mutants::Mutant;
use netsy_protocol::command::{BucketCall, Command};
use netsy_protocol::event::{BucketResult, Event};
use netsy_protocol::manifest::{ElectorLock, Manifest};
use netsy_protocol::message::{Message, PeerMessage, TransferReason};
use netsy_protocol::reconcile::Run;

#[test]
fn an_election_writes_term_and_primary_and_nothing_else() {
    // The Elector's configured quorum differs from the manifest's. Writing it would bypass joint consensus (R10).
    holds(Mutant::ElectionWritesQuorum, || {
        let bench = election(1, &[(1, 10)], &[(2, run(1, 10)), (3, run(1, 10))]);
        let swapped = bench.swaps.first().expect("elected");
        let before = manifest(5, 1, &[0, 1, 2, 3], 1);
        (&swapped.voters, swapped.quorum, swapped.copies_min) == (&before.voters, before.quorum, before.copies_min)
            && swapped.term == Term(6)
            && swapped.config_version == before.config_version + 1
            && swapped.previous == Some(process(1))
    });
}

#[test]
fn the_greatest_term_then_index_is_elected() {
    let elected = |own: &[(u64, u64)], promises: &[(u8, Run)]| {
        election(1, own, promises).swaps.first().map(|m| m.primary.clone())
    };
    let ends = [(2, run(4, 11)), (3, run(3, 30))];
    assert_eq!(elected(&[(1, 10)], &ends), Some(process(2)));
    holds(Mutant::PickByIndexOnly, || elected(&[(1, 10)], &ends) == Some(process(2)));
    holds(Mutant::PickAnyPromiser, || elected(&[(1, 10)], &[(2, run(1, 10)), (3, run(4, 12))]) == Some(process(3)));
    // Ties favour a node other than the Elector.
    assert_ne!(elected(&[(1, 10)], &[(2, run(1, 10)), (3, run(1, 10))]), Some(process(0)));
}

#[test]
fn too_few_promises_elect_nobody() {
    // With four voters and a commit quorum of two, an election needs three promises.
    holds(Mutant::ElectionQuorumMinusOne, || election(1, &[(1, 10)], &[(2, run(1, 10))]).swaps.is_empty());
    assert_eq!(election(1, &[(1, 10)], &[(2, run(1, 10)), (3, run(1, 10))]).swaps.len(), 1);
}

#[test]
fn no_election_starts_while_the_bucket_is_read_only() {
    // The promises would fence a Primary that only the Elector has lost, and no successor could be recorded.
    for read_only in [false, true] {
        let voters = manifest(5, 1, &[0, 1, 2, 3], -1);
        let mut bench = Bench::with(voters, &[(1, 10)], 5, |bench| bench.elector = true);
        bench.advance(100);
        bench.read_only = read_only;
        bench.now += 10;
        bench.handle(Event::PeerDown(node(1)));
        let query = bench.seen.iter().rev().find_map(|c| match c {
            Command::Send { message: PeerMessage::Core(Message::HearsAsk { query, .. }), .. } => Some(*query),
            _ => None,
        });
        let query = query.expect("the others are asked");
        for n in [2, 3] {
            let incarnation = process(n).incarnation;
            bench.message(n, Message::Hears { query, incarnation, hears: false, primary_bucket_age: None });
        }
        bench.advance(2_000);
        let asks =
            |c: &Command| matches!(c, Command::Send { message: PeerMessage::Core(Message::PromiseAsk { .. }), .. });
        assert_eq!(bench.seen.iter().any(asks), !read_only);
    }
}

#[test]
fn an_elector_that_cannot_renew_its_lock_leaves_it_to_others() {
    // It can still read the bucket. No other node takes the lock while it hears this one's heartbeats.
    let mut bench = Bench::with(manifest(5, 1, &[0, 1, 2], -1), &[(1, 10)], 5, |bench| bench.elector = true);
    bench.advance(100);
    bench.read_only = true;
    bench.advance(5_000);
    assert!(bench.engine.status(bench.now).is_elector);
    bench.advance(7_000);
    assert!(!bench.engine.status(bench.now).is_elector);
    let before = bench.seen.len();
    bench.advance(3_000);
    let swaps = |c: &&Command| matches!(c, Command::Bucket { what: BucketCall::SwapLock { .. }, .. });
    assert!((1..12).contains(&bench.seen[before..].iter().filter(swaps).count()), "it tries, with pauses");
    bench.read_only = false;
    bench.advance(500);
    assert!(bench.engine.status(bench.now).is_elector);
}

#[test]
fn an_elector_ignores_a_lock_read_older_than_its_swap() {
    // n1 holds the lock, and resigns while a read of the lock is in flight.
    let mut bench = Bench::new(manifest(5, 1, &[0, 1, 2], -1), &[(1, 10)], 5);
    bench.hold_lock_reads = true;
    bench.advance(400);
    assert_eq!(bench.held_lock_reads.len(), 1);
    bench.elector = true;
    bench.message(1, Message::ElectorResigns { session: process(1).session });
    assert!(bench.engine.status(bench.now).is_elector);
    // The read's response arrives after the swap's, but shows the lock from before the swap.
    bench.hold_lock_reads = false;
    for call in std::mem::take(&mut bench.held_lock_reads) {
        let (node_id, session, nonce) = (node(1), process(1).session, Nonce(1_000));
        let old = ElectorLock { node_id, session, address: String::new(), counter: 1_000, nonce };
        bench.handle(Event::BucketDone { call, result: BucketResult::Lock(Some(old)) });
    }
    let loses = |c: &Command| matches!(c, Command::Report(netsy_protocol::command::Report::NoElector));
    assert!(!bench.seen.iter().any(loses));
}

#[test]
fn a_primary_that_enough_voters_hear_stays() {
    // Two of four voters hear the Primary: enough to commit with `quorum` 1, too few for a majority.
    for (quorum, stays) in [(1, true), (-1, false)] {
        let mut bench = Bench::with(manifest(5, 1, &[0, 1, 2, 3], quorum), &[(1, 10)], 5, |bench| bench.elector = true);
        bench.handle(Event::PeerDown(node(1)));
        let query = bench.seen.iter().rev().find_map(|c| match c {
            Command::Send { message: PeerMessage::Core(Message::HearsAsk { query, .. }), .. } => Some(*query),
            _ => None,
        });
        for n in [2, 3] {
            let (incarnation, query) = (process(n).incarnation, query.expect("asked"));
            bench.message(n, Message::Hears { query, incarnation, hears: true, primary_bucket_age: Some(5) });
        }
        let asked = bench
            .seen
            .iter()
            .any(|c| matches!(c, Command::Send { message: PeerMessage::Core(Message::PromiseAsk { .. }), .. }));
        assert_eq!(asked, !stays);
    }
}

fn elections_began(bench: &Bench) -> bool {
    bench.seen.iter().any(|c| matches!(c, Command::Send { message: PeerMessage::Core(Message::PromiseAsk { .. }), .. }))
}

#[test]
fn a_bucket_outage_for_all_nodes_deposes_no_primary() {
    let mut bench = Bench::with(manifest(5, 1, &[0, 1, 2], -1), &[(1, 10)], 5, |bench| bench.elector = true);
    let wish = Message::HandOver { term: Term(5), to: None, reason: TransferReason::BucketUnreachable };
    bench.advance(100);
    bench.bucket_down = true;
    // Long enough for a renewal of the lock to fail.
    bench.advance(1_200);
    bench.message(1, wish.clone());
    assert!(!elections_began(&bench), "it is out here, too");
    bench.bucket_down = false;
    bench.advance(1_200);
    bench.message(1, wish.clone());
    assert!(!elections_began(&bench), "the Primary may not have noticed yet that it answers again");
    bench.advance(2_100);
    bench.message(1, wish);
    assert!(elections_began(&bench), "it is the Primary alone that does not reach it");
}

#[test]
fn a_query_to_a_slow_voter_is_retried() {
    let mut bench = Bench::with(manifest(5, 1, &[0, 1, 2], -1), &[(1, 10)], 5, |bench| bench.elector = true);
    bench.handle(Event::PeerDown(node(1)));
    let asked = |bench: &Bench| {
        let all = bench.seen.iter().filter_map(|c| match c {
            Command::Send { to, message: PeerMessage::Core(Message::HearsAsk { query, .. }) } if *to == node(2) => {
                Some(*query)
            }
            _ => None,
        });
        all.collect::<Vec<u64>>()
    };
    let first = *asked(&bench).last().expect("asked");
    bench.advance(600);
    assert!(asked(&bench).len() >= 2 && asked(&bench).iter().all(|query| *query == first));
    let lost = |c: &Command| matches!(c, Command::Report(netsy_protocol::command::Report::QuorumLost { .. }));
    assert!(!bench.seen.iter().any(lost), "it had no time yet");
    let incarnation = process(2).incarnation;
    bench.message(2, Message::Hears { query: first, incarnation, hears: false, primary_bucket_age: None });
    assert!(elections_began(&bench));
}

#[test]
fn an_election_announced_during_a_manifest_read_triggers_another_read() {
    // n0 is elected during a read of the manifest, which therefore returns the previous term.
    let mut bench = Bench::with(manifest(5, 1, &[0, 1, 2], -1), &[(1, 10)], 10, |bench| bench.hold_reads = true);
    let before = bench.manifest.clone();
    let respond = |bench: &mut Bench, manifest: &Manifest| {
        let call = bench.held_reads.remove(0);
        bench.handle(Event::BucketDone { call, result: BucketResult::Manifest(Some(manifest.clone())) });
    };
    let elected = Message::Elected { term: Term(6), primary: process(0) };
    bench.message(1, elected.clone());
    bench.message(2, elected.clone());
    assert_eq!(bench.held_reads.len(), 1, "one at a time");
    let ahead = |bench: &Bench| bench.seen.iter().filter(|c| matches!(c, Command::ListAhead)).count();
    assert_eq!(ahead(&bench), 1, "the object log is listed meanwhile, once");
    respond(&mut bench, &before);
    assert_eq!(bench.held_reads.len(), 1, "and then another");
    // If the second read also shows the old term, a third would too, so the engine stops reading.
    bench.message(2, elected);
    respond(&mut bench, &before);
    assert_eq!(bench.held_reads.len(), 0);
    // The normal case: the second read shows the new term.
    let mut bench = Bench::with(manifest(5, 1, &[0, 1, 2], -1), &[(1, 10)], 10, |bench| bench.hold_reads = true);
    bench.message(1, Message::Elected { term: Term(6), primary: process(0) });
    respond(&mut bench, &before);
    respond(&mut bench, &Manifest { config_version: 11, ..manifest(6, 0, &[0, 1, 2], -1) });
    assert!(bench.leads(), "without a tick");
}

#[test]
fn a_primary_elect_acts_only_after_reading_the_manifest() {
    // The voters and the quorum may have changed since the manifest that the node last read.
    holds(Mutant::ActsUnread, || {
        let mut bench = Bench::new(manifest(5, 1, &[0, 1, 2], -1), &[(1, 10)], 10);
        bench.hold_reads = true;
        bench.message(1, Message::Elected { term: Term(6), primary: process(0) });
        !bench.leads()
    });
}

#[test]
fn a_hung_manifest_read_does_not_block_a_primary_elect() {
    let mut bench = Bench::with(manifest(5, 1, &[0, 1, 2], -1), &[(1, 10)], 10, |bench| bench.hold_reads = true);
    assert_eq!(bench.held_reads.len(), 1, "one is under way, and is never answered");
    bench.message(1, Message::Elected { term: Term(6), primary: process(0) });
    bench.advance(600);
    assert_eq!(bench.held_reads.len(), 2, "another one beside it");
    let (call, elected) = (bench.held_reads[1], Manifest { config_version: 11, ..manifest(6, 0, &[0, 1, 2], -1) });
    bench.handle(Event::BucketDone { call, result: BucketResult::Manifest(Some(elected)) });
    assert!(bench.leads());
    // While no read completes, at most one starts every 500 ms.
    let mut bench = Bench::with(manifest(5, 1, &[0, 1, 2], -1), &[(1, 10)], 10, |bench| bench.hold_reads = true);
    for _ in 0..30 {
        bench.message(1, Message::Elected { term: Term(6), primary: process(0) });
        bench.advance(100);
    }
    assert!((3..=7).contains(&bench.held_reads.len()), "{}", bench.held_reads.len());
}

#[test]
fn a_node_that_the_elector_considers_stopped_reports_to_it() {
    // A node was deregistered while down, came back, and cannot follow the Primary because of a promise it gave. Only
    // the Elector can resolve that, but it no longer connects to the node.
    let mut bench = Bench::new(manifest(5, 1, &[0, 1, 2], -1), &[(1, 10)], 10);
    bench.advance(2_000);
    let query = bench.seen.iter().rev().find_map(|c| match c {
        Command::Send { to, message: PeerMessage::Core(Message::ElectorGoneAsk { query, .. }) } if *to == node(2) => {
            Some(*query)
        }
        _ => None,
    });
    let query = query.expect("it hears nothing of the Elector, and asks the others");
    let reports = |bench: &Bench| {
        let told = |c: &&Command| matches!(c, Command::Send { to, message: PeerMessage::Core(Message::Report(_))} if *to == node(1));
        bench.seen.iter().filter(told).count()
    };
    let before = reports(&bench);
    bench.message(2, Message::ElectorGone { query, gone: false });
    assert!(reports(&bench) > before);
}

#[test]
fn nodes_that_stopped_before_the_elector_was_lost_are_not_waited_for() {
    // n2 and n3 stopped just before n1, the Elector and Primary, crashed. Only their registrations show it.
    let mut bench = Bench::with(manifest(5, 1, &[0, 1], -1), &[(1, 10)], 10, |b| b.hold_lock_reads = true);
    bench.stopped = vec![2, 3];
    let (node_id, session) = (node(1), process(1).session);
    let lock = ElectorLock { node_id, session, address: String::new(), counter: 7, nonce: Nonce(7) };
    for _ in 0..50 {
        for call in std::mem::take(&mut bench.held_lock_reads) {
            bench.handle(Event::BucketDone { call, result: BucketResult::Lock(Some(lock.clone())) });
        }
        bench.advance(100);
    }
    let takes = |c: &Command| matches!(c, Command::Bucket { what: BucketCall::SwapLock { .. }, .. });
    assert!(bench.seen.iter().any(takes), "a majority of the others would never answer");
}
