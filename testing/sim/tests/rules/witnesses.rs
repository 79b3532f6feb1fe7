//! R11: voters that start without the bucket.

use crate::rules::bench::{Bench, election, holds, manifest, node, primary, process, replica, run, start, welcome};
use netsy_api::ids::{LogIndex, Session, Term};
use netsy_mutants::Mutant;
use netsy_protocol::boot::Boot;
use netsy_protocol::command::{Command, Note};
use netsy_protocol::engine::Engine;
use netsy_protocol::event::{Event, StreamId};
use netsy_protocol::message::{Message, PeerMessage, ToPrimary};
use netsy_protocol::witness::{Stamp, WitnessMessage};

fn stamp(n: u8, number: u64) -> Stamp {
    Stamp { voter: process(n).voter(), term: Term(5), number }
}

fn store(n: u8, number: u64, known: Vec<Stamp>) -> WitnessMessage {
    WitnessMessage::Store { stamp: stamp(n, number), session: process(n).session, known }
}

impl Bench {
    /// Delivers a message, and returns those that the engine has sent since the last call.
    fn witness(&mut self, from: u8, message: WitnessMessage) -> Vec<WitnessMessage> {
        self.engine.step(self.now, Event::Message { from: node(from), message: message.into() });
        self.pump();
        self.witness_messages.drain(..).map(|(_, message)| message).collect()
    }

    /// The last stamps that were stored since the last call.
    fn stored_stamps(&mut self) -> Option<Vec<Stamp>> {
        self.notes.drain(..).rev().find_map(|note| if let Note::Stamps(stamps) = note { Some(stamps) } else { None })
    }

    /// Node `n` asks this Primary for its `number`th stamp, and stores it.
    fn start_unregistered(&mut self, n: u8, number: u64) {
        self.witness(n, WitnessMessage::Request { process: process(n), boot: 1 });
        self.stored(n, stamp(n, number), false);
    }

    /// Returns whether the stamped process now counts.
    fn stored(&mut self, by: u8, stamp: Stamp, registered: bool) -> bool {
        let sent = self.witness(by, WitnessMessage::Stored { stamp: stamp.clone(), witness: process(by), registered });
        sent.contains(&WitnessMessage::Counted(stamp))
    }

    fn votes(&self) -> usize {
        let is_vote = |command: &&Command| {
            matches!(
                command,
                Command::ToPrimary { frame: ToPrimary::Receipt(_), .. }
                    | Command::Send {
                        message: PeerMessage::Core(Message::Confirmed { .. } | Message::Promised { .. }),
                        ..
                    }
            )
        };
        self.seen.iter().filter(is_vote).count()
    }
}

/// n0 is unregistered and follows n1.
fn unregistered() -> Bench {
    let mut bench = Bench::with(manifest(5, 1, &[0, 1, 2], -1), &[(1, 10)], 10, |bench| {
        bench.engine = Engine::boot(bench.now, Boot { unregistered: Some(1), ..start(&[(1, 10)], 10).into() });
        bench.bucket_down = true;
    });
    bench.message(1, Message::Elected { term: Term(5), primary: process(1) });
    bench.handle(welcome(StreamId(1), 10, run(1, 10), 10));
    bench
}

#[test]
fn an_unregistered_voter_acknowledges_once_it_is_counted_and_promises_once_it_is_registered() {
    holds(Mutant::UnregisteredCounts, || {
        let mut bench = unregistered();
        let mut votes = vec![];
        bench.witness(1, store(0, 1, vec![]));
        bench.message(1, Message::Confirm { term: Term(5), round: 1 });
        votes.push(bench.votes());
        bench.witness(1, WitnessMessage::Counted(stamp(0, 1)));
        bench.message(1, Message::Confirm { term: Term(5), round: 1 });
        bench.message(2, Message::PromiseAsk { election: 1, term: Term(6) });
        let promises = |bench: &mut Bench| {
            let sent = bench.witness(1, WitnessMessage::Counted(stamp(0, 1)));
            sent.iter().filter(|m| matches!(m, WitnessMessage::Promised(_, stamps) if *stamps == [stamp(0, 1)])).count()
        };
        votes.extend([bench.votes(), promises(&mut bench)]);
        bench.engine.step(bench.now, Event::Registered);
        bench.message(2, Message::PromiseAsk { election: 1, term: Term(6) });
        votes.push(promises(&mut bench));
        votes == [0, 2, 0, 1]
    });
}

#[test]
fn a_commit_quorum_of_other_voters_must_store_the_stamp() {
    holds(Mutant::WitnessesItself, || {
        let mut bench = primary();
        bench.start_unregistered(1, 1);
        bench.append(11);
        bench.receipt(1, 1, 11);
        bench.applied() < 11 && bench.stored(2, stamp(1, 1), true) && bench.applied() == 11
    });
}

#[test]
fn two_unregistered_voters_cannot_witness_each_other() {
    holds(Mutant::UnregisteredWitness, || {
        let mut bench = primary();
        bench.start_unregistered(1, 1);
        bench.start_unregistered(2, 2);
        !bench.stored(2, stamp(1, 1), false) && !bench.stored(1, stamp(2, 2), false)
    });
}

#[test]
fn a_counted_voter_witnesses_the_next_one() {
    let mut bench = primary();
    bench.start_unregistered(1, 1);
    assert!(bench.stored(2, stamp(1, 1), true));
    bench.start_unregistered(2, 2);
    assert!(bench.stored(1, stamp(2, 2), false));
}

#[test]
fn a_witness_responds_once_the_stamp_is_durable_unless_it_promised_a_later_term() {
    holds(Mutant::WitnessBelowPromise, || {
        let (mut bench, _) = replica(&[(1, 10)], 10, 10, run(1, 10), 10);
        bench.hold_disk = true;
        assert_eq!(bench.witness(1, store(2, 1, vec![])), []);
        assert_eq!(bench.stored_stamps(), Some(vec![stamp(2, 1)]));
        bench.hold_disk = false;
        bench.sync();
        assert!(matches!(bench.witness_messages.remove(0), (_, WitnessMessage::Stored { .. })));
        bench.message(2, Message::PromiseAsk { election: 1, term: Term(6) });
        !bench.witness(1, store(2, 2, vec![])).iter().any(|sent| matches!(sent, WitnessMessage::Stored { .. }))
    });
}

#[test]
fn a_stamped_process_learns_the_other_stamps_but_none_of_another_process_of_its_node() {
    holds(Mutant::StampsStayForgotten, || {
        let mut bench = unregistered();
        bench.witness(1, WitnessMessage::Store { stamp: stamp(0, 9), session: Session(1), known: vec![] });
        bench.witness(1, store(2, 3, vec![stamp(0, 2)]));
        assert_eq!(bench.stored_stamps(), Some(vec![stamp(2, 3)]));
        bench.witness(1, store(0, 4, vec![stamp(3, 1)]));
        bench.stored_stamps() == Some(vec![stamp(0, 4), stamp(2, 3), stamp(3, 1)])
    });
}

#[test]
fn an_election_ignores_a_promise_without_the_newest_stamp() {
    holds(Mutant::StampsIgnored, || {
        // With `quorum` 1 and four voters, an election needs three promises.
        let mut bench = election(1, &[(1, 10)], &[]);
        let election = bench.seen.iter().find_map(|command| match command {
            Command::Send { message: PeerMessage::Core(Message::PromiseAsk { election, .. }), .. } => Some(*election),
            _ => None,
        });
        let promise = |n: u8, stamps: Vec<Stamp>| {
            let (election, term, process, end) = (election.expect("an election"), Term(6), process(n), run(1, 10));
            let promised =
                Message::Promised { election, term, process, end, stopping: false, bucket_age: None, building: false };
            WitnessMessage::Promised(Box::new(promised), stamps)
        };
        bench.witness(2, promise(2, vec![stamp(2, 1)]));
        let sent = bench.witness(3, promise(3, vec![stamp(2, 2)]));
        bench.advance(100);
        let waited = bench.swaps.is_empty() && sent == [WitnessMessage::Superseded(stamp(2, 2))];
        bench.witness(2, promise(2, vec![stamp(2, 2)]));
        bench.advance(100);
        waited && bench.manifest.term == Term(6)
    });
}

#[test]
fn only_a_database_that_lacks_its_stamp_is_rebuilt() {
    let mut bench = unregistered();
    bench.witness(1, store(0, 1, vec![]));
    for (number, is_backup) in [(1, false), (2, true)] {
        bench.witness(2, WitnessMessage::Superseded(stamp(0, number)));
        assert_eq!(bench.seen.iter().any(|command| matches!(command, Command::Rebuild(_))), is_backup);
    }
}

#[test]
fn a_change_waits_for_the_upload_of_what_an_unregistered_voter_acknowledged() {
    holds(Mutant::WitnessesSurviveChange, || {
        let mut bench = primary();
        bench.start_unregistered(1, 1);
        bench.stored(2, stamp(1, 1), true);
        bench.hold_uploads = true;
        bench.append(11);
        bench.receipt(1, 1, 11);
        bench.message(2, Message::Leave { process: process(2) });
        let waited = bench.swaps.is_empty();
        bench
            .engine
            .step(bench.now, Event::ChunkUploaded { term: Term(5), seq: bench.log_end.seq.next(), last: LogIndex(11) });
        bench.pump();
        waited && bench.manifest.voters.len() == 2
    });
}

#[test]
fn a_voter_that_stops_as_an_outage_begins_starts_no_change() {
    let mut bench = primary();
    bench.now += 200;
    bench.bucket_down = true;
    bench.message(2, Message::Leave { process: process(2) });
    bench.advance(300);
    assert!(!bench.engine.status(bench.now).changing);
    bench.bucket_down = false;

    bench.advance(500);
    assert_eq!(bench.manifest.voters.len(), 2);
}

#[test]
fn a_returning_voter_receives_its_stamp() {
    let mut bench = primary();
    bench.start_unregistered(1, 1);
    bench.hello(1, 3, &[(1, 10)], false);
    assert_eq!(bench.witness_messages[0], (node(1), WitnessMessage::Superseded(stamp(1, 1))));
}

#[test]
fn a_bucket_that_responds_only_briefly_revokes_no_witnesses() {
    let mut bench = primary();
    bench.start_unregistered(1, 1);
    bench.stored(2, stamp(1, 1), true);
    bench.bucket_down = true;
    bench.advance(2_500);
    bench.message(2, Message::Leave { process: process(2) });
    bench.bucket_down = false;
    bench.advance(5_000);
    assert!(bench.swaps.is_empty());
    bench.advance(6_000);
    assert!(!bench.manifest.is_voter(&process(2).voter()));
}
