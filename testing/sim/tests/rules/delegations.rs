//! R15 to R18: elections by the voters.

use crate::rules::bench::{Bench, holds, manifest, node, process, run, start, welcome};
use netsy_api::ids::{ChunkSeq, LogIndex, Nonce, Term};
use netsy_mutants::Mutant;
use netsy_protocol::command::{BucketCall, Command, Note, Report};
use netsy_protocol::delegation::{Delegation, DelegationMessage, DelegationRecord, Elections, PrimaryState};
use netsy_protocol::engine::Engine;
use netsy_protocol::event::{BucketResult, ChunkMeta, Event, LogPiece};
use netsy_protocol::manifest::Manifest;
use netsy_protocol::message::{Message, NodeReport, PeerMessage, PrimaryHeartbeat, ToReplica};

pub(super) const LOG: &[(u64, u64)] = &[(1, 10)];

pub(super) fn delegation(number: u64, voters: &[u8]) -> DelegationRecord {
    let voters = voters.iter().map(|n| process(*n).voter()).collect();
    let delegation = Delegation { voters, quorum: -1, copies_min: 2, recovered: None, config_version: 10 };
    DelegationRecord { term: Term(4), number, delegation: Some(delegation), destination: None }
}

pub(super) fn revocation(number: u64) -> DelegationRecord {
    DelegationRecord { term: Term(4), number, delegation: None, destination: None }
}

impl Bench {
    /// Delivers a message, and returns those that the engine has sent since the last call.
    pub(super) fn delegate(&mut self, from: u8, message: DelegationMessage) -> Vec<DelegationMessage> {
        self.engine.step(self.now, Event::Message { from: node(from), message: message.into() });
        self.pump();
        self.delegation_messages()
    }

    fn delegation_messages(&mut self) -> Vec<DelegationMessage> {
        std::mem::take(&mut self.delegation_messages)
    }

    /// Node `n` has stored this Primary's record with that number.
    pub(super) fn record_stored(&mut self, n: u8, number: u64) {
        let (term, incarnation) = (self.manifest.term, process(n).incarnation);
        self.delegate(n, DelegationMessage::Stored { term, number, incarnation, reaches_bucket: true });
    }

    pub(super) fn is_delegated(&self) -> bool {
        self.engine.delegation_in_force().is_some()
    }

    /// Requests a promise of term 5 for an election by the voters, and returns whether it was given.
    pub(super) fn promises(&mut self, from: u8, election: u64) -> bool {
        self.seen.clear();
        let record = delegation(1, &[0, 1, 2]);
        self.delegate(from, DelegationMessage::PromiseRequest { election, term: Term(5), record });
        self.promised().is_some()
    }

    fn election_terms(&self) -> Vec<Term> {
        let term = |command: &Command| match command {
            Command::Report(Report::ElectionBegan { term, .. }) => Some(*term),
            _ => None,
        };
        self.seen.iter().filter_map(term).collect()
    }
}

/// The Elector has chosen n0 for term 4, in a cluster whose voters elect.
fn chosen() -> Bench {
    Bench::with(manifest(4, 0, &[0, 1, 2], -1), LOG, 10, |bench| bench.elections = Elections::Voters)
}

/// n0 has revoked, and serves with both replicas.
pub(super) fn revoked() -> Bench {
    let mut bench = chosen();
    bench.record_stored(1, 1);
    bench.follow(1, 1, LOG, 10);
    bench.follow(2, 2, LOG, 10);
    bench
}

/// n0 has committed entry 11 and delegated, in its second record.
pub(super) fn delegated() -> Bench {
    let mut bench = revoked();
    assert!(bench.append(11));
    bench.receipt(1, 1, 11);
    bench.advance(50);
    assert!(bench.is_delegated());
    bench
}

/// n0 is a voter that holds the delegation of n1, the Primary of term 4.
pub(super) fn voter(voters: &[u8]) -> Bench {
    Bench::with(manifest(4, 1, voters, -1), LOG, 8, |bench| {
        bench.elections = Elections::Voters;
        bench.boot_with(start(LOG, 8), delegation(1, voters));
    })
}

/// n0 and n2 have lost n1 during an outage, and elected n0 for term 5. Its no-op is entry 11.
fn elected() -> Bench {
    let mut bench = voter(&[0, 1, 2]);
    bench.bucket_down = true;
    bench.handle(Event::PeerDown(node(1)));
    let (record, incarnation) = (delegation(1, &[0, 1, 2]), process(2).incarnation);
    let lost = DelegationMessage::Polled { record, incarnation, promised: Term(4), primary: PrimaryState::Lost };
    let election = bench.delegate(2, lost).into_iter().find_map(|message| match message {
        DelegationMessage::PromiseRequest { election, .. } => Some(election),
        _ => None,
    });
    let (election, term, end) = (election.expect("an election began"), Term(5), run(1, 9));
    let promised = Message::Promised {
        election,
        term,
        process: process(2),
        end,
        stopping: false,
        bucket_age: None,
        building: false,
    };
    bench.message(2, promised);
    assert_eq!(bench.no_op.map(|no_op| (no_op.term, no_op.index)), Some((term, LogIndex(11))));
    // The bench speaks for the replicas in the manifest's term.
    bench.manifest.term = term;
    bench.hello(2, 1, &[(1, 9)], false);
    bench
}

/// Like [`elected`], but n0 serves, and the bucket is back with the manifest of term 4.
fn serving_when_the_bucket_returns() -> Bench {
    let mut bench = elected();
    bench.receipt(2, 1, 11);
    assert!(bench.leads());
    (bench.manifest.term, bench.bucket_down) = (Term(4), false);
    bench
}

#[test]
fn a_primary_that_the_elector_chose_serves_only_after_its_revocation() {
    for mutant in [Mutant::BucketElectionSkipsRevoke, Mutant::RevokesOneLess] {
        holds(mutant, || {
            let mut bench = chosen();
            let waited = !bench.leads();
            bench.record_stored(1, 1);
            waited && bench.leads()
        });
    }
}

#[test]
fn a_delegation_to_other_voters_makes_a_node_read_the_manifest_once() {
    for (voters, reads) in [(&[1, 2, 0][..], 1), (&[1, 2], 0)] {
        let mut bench = voter(&[1, 2]);
        bench.advance(100);
        bench.seen.clear();

        let mut record = delegation(3, voters);
        record.delegation.as_mut().expect("a delegation").config_version += 1;
        for _ in 0..2 {
            bench.delegate(1, DelegationMessage::Store(record.clone()));
        }

        let is_read = |command: &&Command| matches!(command, Command::Bucket { what: BucketCall::ReadManifest, .. });
        assert_eq!(bench.seen.iter().filter(is_read).count(), reads, "voters {voters:?}");
    }
}

#[test]
fn a_delegation_needs_an_entry_of_its_term() {
    holds(Mutant::DelegatesWithoutEntry, || {
        let mut bench = revoked();
        bench.advance(200);
        !bench.is_delegated() && bench.engine.needs_entry()
    });
}

#[test]
fn a_delegation_waits_until_a_quorum_holds_what_may_have_been_uploaded() {
    holds(Mutant::DelegatesBeforeQuorum, || {
        let mut bench = revoked();
        assert!(bench.append(11));
        bench.advance(200);
        let waited = !bench.is_delegated();
        bench.receipt(2, 2, 11);
        bench.advance(50);
        waited && bench.is_delegated()
    });
}

#[test]
fn there_is_no_delegation_while_a_swap_may_still_change_the_voters() {
    holds(Mutant::DelegatesDuringChange, || {
        let mut bench = revoked();
        bench.hold_reads = true;
        bench.swap = Some(BucketResult::Unknown);
        bench.handle(Event::SetCluster { quorum: Some(2), copies_min: None });
        assert!(bench.append(11) && bench.swaps.len() == 1);
        bench.receipt(1, 1, 11);
        bench.receipt(2, 2, 11);
        bench.advance(200);
        !bench.is_delegated()
    });
}

#[test]
fn a_primary_that_has_delegated_uploads_only_committed_entries() {
    holds(Mutant::UploadsUncommitted, || {
        let mut bench = delegated();
        assert!(bench.append(12));
        bench.engine.upload_limit() == LogIndex(11)
    });
}

#[test]
fn the_manifest_confirms_no_read_while_elections_are_delegated() {
    holds(Mutant::ManifestConfirmsReads, || {
        let mut bench = delegated();
        bench.read();
        bench.advance(500);
        bench.served() == 0
    });
}

#[test]
fn the_quorum_changes_only_after_a_revocation() {
    holds(Mutant::ChangesWhileDelegated, || {
        let mut bench = delegated();
        bench.receipt(2, 2, 11);
        bench.handle(Event::SetCluster { quorum: Some(2), copies_min: None });
        bench.advance(200);
        let waited = bench.swaps.is_empty();
        bench.record_stored(1, 3);
        waited && bench.manifest.quorum == 2
    });
}

#[test]
fn nothing_is_revoked_during_an_outage() {
    let mut bench = delegated();
    // Long enough that the bucket's last response is too old to start a revocation.
    bench.advance(400);
    bench.bucket_down = true;
    bench.message(2, Message::Leave { process: process(2) });
    bench.advance(600);
    assert!(bench.is_delegated() && bench.swaps.is_empty());
}

#[test]
fn a_voter_that_promised_a_later_term_does_not_acknowledge_a_revocation() {
    holds(Mutant::RevokeIgnoresPromise, || {
        let acknowledges = |has_promised: bool| {
            let mut bench = voter(&[0, 1, 2]);
            assert!(!has_promised || bench.promises(2, 1));
            let sent = bench.delegate(1, DelegationMessage::Store(revocation(2)));
            sent.iter().any(|message| matches!(message, DelegationMessage::Stored { .. }))
        };
        acknowledges(false) && !acknowledges(true)
    });
}

#[test]
fn a_revocation_is_acknowledged_only_once_it_is_durable() {
    let mut bench = voter(&[0, 1, 2]);
    bench.delegation_messages();
    bench.hold_disk = true;
    assert_eq!(bench.delegate(1, DelegationMessage::Store(revocation(2))), []);
    assert_eq!(bench.notes, [Note::Delegation(revocation(2))]);
    bench.sync();
    assert!(matches!(bench.delegation_messages()[..], [DelegationMessage::Stored { number: 2, .. }]));
}

#[test]
fn a_voter_that_stored_a_revocation_promises_nothing_under_the_earlier_delegation() {
    for mutant in [Mutant::ElectionIgnoresRevoked, Mutant::RevocationForgotten] {
        holds(mutant, || {
            let mut bench = voter(&[0, 1, 2]);
            bench.delegate(1, DelegationMessage::Store(revocation(2)));
            !bench.promises(2, 1)
        });
    }
}

/// The Elector may have won that term, or a later one, without this voter while elections were revoked.
#[test]
fn a_later_delegation_does_not_revive_an_election_of_its_own_term_or_an_earlier_one() {
    for term in [Term(5), Term(6)] {
        holds(Mutant::DelegationRevivesElection, || {
            let mut bench = voter(&[0, 1, 2]);
            bench.delegate(1, DelegationMessage::Store(DelegationRecord { term, ..delegation(2, &[0, 1, 2]) }));
            !bench.promises(2, 1)
        });
    }
}

#[test]
fn a_term_is_promised_to_one_election_by_the_voters() {
    holds(Mutant::PromiseShared, || {
        let mut bench = voter(&[0, 1, 2]);
        bench.promises(2, 1) && bench.promises(2, 1) && !bench.promises(1, 2)
    });
}

#[test]
fn one_of_two_voters_cannot_elect_without_the_bucket() {
    holds(Mutant::VotersElectWithQe, || {
        let mut bench = voter(&[0, 1]);
        bench.bucket_down = true;
        bench.handle(Event::PeerDown(node(1)));
        bench.advance(2_000);
        bench.no_op.is_none()
    });
}

#[test]
fn the_elector_breaks_the_tie_in_a_term_that_the_voters_never_use() {
    holds(Mutant::ElectorSharesTerms, || {
        let mut bench = Bench::with(manifest(4, 1, &[0, 1], -1), LOG, 8, |bench| {
            (bench.elections, bench.elector) = (Elections::Voters, true);
            bench.boot_with(start(LOG, 8), delegation(1, &[0, 1]));
        });
        bench.handle(Event::PeerDown(node(1)));
        bench.advance(200);
        bench.election_terms() == [Term(6)] && bench.leads()
    });
}

#[test]
fn inherited_entries_commit_only_with_the_no_op() {
    holds(Mutant::CountsEarlierTerms, || {
        let mut bench = elected();
        bench.receipt(2, 1, 10);
        let waited = bench.engine.committed() == LogIndex(8) && !bench.leads();
        bench.receipt(2, 1, 11);
        waited && bench.applied() == 11 && bench.leads()
    });
}

#[test]
fn the_term_is_announced_and_sealed_before_anything_is_uploaded() {
    let mut bench = serving_when_the_bucket_returns();
    assert!(!bench.engine.may_start_chunk(Term(5)) && bench.seals.is_empty());
    bench.advance(600);
    assert_eq!((bench.manifest.term, &bench.manifest.primary), (Term(5), &process(0)));
    assert_eq!(bench.seals, [ChunkSeq(4)]);
    assert!(bench.engine.may_start_chunk(Term(5)));
    assert_eq!(bench.log_end.last_index, LogIndex(11));
}

#[test]
fn a_primary_that_lacks_part_of_the_object_log_leaves_the_election_to_the_elector() {
    holds(Mutant::LackingPrimaryLeads, || {
        let mut bench = serving_when_the_bucket_returns();
        let chunks = vec![ChunkMeta { seq: ChunkSeq(3), term: Term(4), last_index: LogIndex(11) }];
        bench.pieces = vec![LogPiece::Chunks { chunks, prev: run(1, 10), runs: vec![run(4, 11)] }];
        bench.advance(600);
        bench.has_stepped_down() && !bench.is_delegated() && bench.seals.is_empty()
    });
}

#[test]
fn an_old_copy_of_the_bucket_stops_uploads_but_not_service() {
    let mut bench = Bench::with(manifest(2, 1, &[0], -1), LOG, 10, |bench| {
        (bench.elections, bench.manifest.config_version) = (Elections::Voters, 9);
        let mut record = delegation(1, &[0]);
        record.delegation.iter_mut().for_each(|delegation| delegation.copies_min = 1);
        bench.boot_with(start(LOG, 10), record);
    });
    bench.advance(2_000);
    let writes = |command: &Command| {
        matches!(command, Command::Bucket { what: BucketCall::SwapManifest { .. } | BucketCall::CreateSeal { .. }, .. })
    };
    assert!(bench.leads() && !bench.seen.iter().any(writes));
}

#[test]
fn a_survivor_of_a_recovery_cannot_help_the_lost_voters_elect() {
    holds(Mutant::RecoveryKeepsEpoch, || {
        let mut bench = voter(&[0, 1, 2]);
        bench.handle(Event::Recover { lost: vec![node(1), node(2)] });
        assert_eq!(bench.election_terms().len(), 1);
        bench.seen.clear();
        let record = delegation(1, &[0, 1, 2]);
        bench.delegate(2, DelegationMessage::PromiseRequest { election: 1, term: Term(99), record });
        bench.promised().is_none()
    });
}

/// The promise that an abandoned recovery leaves.
const NEXT_EPOCH: Term = Term(1 << 32);

/// n0 is the Primary, the Elector and the only voter.
fn sole_voter(copies_min: usize) -> Bench {
    Bench::with(Manifest { copies_min, ..manifest(4, 0, &[0], -1) }, LOG, 10, |bench| {
        (bench.elections, bench.elector) = (Elections::Voters, true);
    })
}

/// The elections that start while the learner n3 reports a promise of the next epoch to the Elector.
fn elections_for_learner(mut bench: Bench) -> Vec<Term> {
    for _ in 0..60 {
        let report = NodeReport {
            process: process(3),
            address: String::new(),
            promised: NEXT_EPOCH,
            end: run(1, 10),
            leads: None,
            hears: None,
            bucket_age: Some(0),
            stopping: false,
        };
        bench.message(3, Message::Report(report));
        bench.advance(50);
    }
    bench.election_terms()
}

#[test]
fn one_election_reaches_the_promise_that_an_abandoned_recovery_left_on_a_learner() {
    holds(Mutant::LearnerPromiseIgnored, || elections_for_learner(sole_voter(2)) == [NEXT_EPOCH]);
}

#[test]
fn a_promise_of_the_next_epoch_overrides_a_delegation_only_while_the_bucket_responds() {
    for (bucket_down, expected) in [(false, vec![NEXT_EPOCH]), (true, vec![])] {
        let mut bench = sole_voter(1);
        assert!(bench.append(11));
        bench.advance(100);
        assert!(bench.is_delegated());
        bench.bucket_down = bucket_down;
        assert_eq!(elections_for_learner(bench), expected);
    }
}

#[test]
fn a_primary_that_hears_of_the_next_epoch_in_an_outage_serves_until_the_bucket_returns() {
    for (outage, read_only) in [0, 1_000, 6_000].into_iter().flat_map(|outage| [(outage, false), (outage, true)]) {
        let mut bench = sole_voter(1);
        assert!(bench.append(11));
        bench.advance(100);
        (bench.bucket_down, bench.read_only) = (!read_only, read_only);
        bench.advance(outage);
        bench.message(3, Message::HigherTerm { term: NEXT_EPOCH, exists: false });
        bench.advance(3_000);
        let case = format!("{outage} ms into the outage, read-only: {read_only}");
        assert!(bench.election_terms().is_empty() && bench.append(12), "{case}");
        (bench.bucket_down, bench.read_only) = (false, false);
        bench.advance(5_000);
        assert_eq!(bench.election_terms(), [Term(6)], "{case}");
    }
}

#[test]
fn a_primary_that_delegates_after_hearing_of_the_next_epoch_starts_no_election_by_the_voters() {
    let mut bench = sole_voter(1);
    assert!(!bench.is_delegated());
    bench.bucket_down = true;
    bench.message(3, Message::HigherTerm { term: NEXT_EPOCH, exists: false });
    assert!(bench.append(11));
    bench.advance(3_000);
    assert!(bench.is_delegated());
    assert_eq!(bench.election_terms(), []);
    assert!(bench.append(12));
}

/// Its heartbeats would otherwise keep the replicas, which promised nothing, from ever electing.
#[test]
fn a_primary_that_alone_promised_in_a_failed_election_steps_down() {
    let mut bench = delegated();
    let stays_after = |bench: &mut Bench, millis: u64| {
        for _ in 0..millis / 50 {
            bench.receipt(1, 1, 11);
            bench.receipt(2, 2, 11);
            bench.advance(50);
        }
        !bench.has_stepped_down()
    };
    assert!(stays_after(&mut bench, 3_000));
    bench.message(1, Message::PromiseAsk { election: 1, term: Term(6) });
    assert!(stays_after(&mut bench, 200), "the election may still succeed");
    assert!(!stays_after(&mut bench, 3_000));
}

/// The Elector ignores the requests of a Primary whose term the manifest does not show.
#[test]
fn a_primary_that_can_no_longer_announce_its_term_steps_down_despite_a_revocation() {
    let mut bench = elected();
    let record = delegation(1, &[0, 1, 2]);
    bench.delegate(2, DelegationMessage::PromiseRequest { election: 9, term: Term(7), record });
    assert_eq!(bench.promised().map(|(_, term)| term), Some(Term(7)));
    bench.delegate(1, DelegationMessage::Store(revocation(2)));
    assert!(!bench.has_stepped_down());
    bench.advance(3_000);
    assert!(bench.has_stepped_down());
}

/// Otherwise the others would retry an election that it never joins, and the Elector would not act.
#[test]
fn a_voter_that_has_only_heard_of_the_next_epoch_does_not_count_in_a_poll() {
    let mut bench = voter(&[0, 1, 2]);
    let counts = |bench: &mut Bench| {
        let responses = bench.delegate(2, DelegationMessage::Poll(delegation(1, &[0, 1, 2])));
        responses.iter().any(|response| matches!(response, DelegationMessage::Polled { .. }))
    };
    assert!(counts(&mut bench));
    bench.message(2, Message::HigherTerm { term: NEXT_EPOCH, exists: false });
    assert!(!counts(&mut bench));
}

/// A change of the voters revokes the delegation, so that the Elector watches the Primary for a moment.
#[test]
fn the_elector_reads_the_manifest_before_it_replaces_a_primary_that_the_voters_have_replaced() {
    for (is_announced, expected) in [(true, vec![]), (false, vec![Term(6)])] {
        let mut bench = Bench::with(manifest(4, 1, &[0, 1, 2], -1), LOG, 10, |bench| {
            (bench.elections, bench.elector) = (Elections::Voters, true);
        });
        let (record, primary) = (revocation(1), PrimaryState::Heard(Term(5), process(2)));
        let incarnation = process(2).incarnation;
        bench.delegate(2, DelegationMessage::Polled { record, incarnation, promised: Term(5), primary });
        bench.message(2, Message::PromiseAsk { election: 1, term: Term(5) });
        bench.advance(600);
        if is_announced {
            bench.manifest = Manifest { config_version: 11, nonce: Nonce(8), ..manifest(5, 2, &[0, 1, 2], -1) };
        }
        bench.handle(Event::PeerDown(node(1)));
        bench.message(2, Message::Hears { query: 1, incarnation, hears: false, primary_bucket_age: None });
        bench.advance(100);
        assert_eq!(bench.election_terms(), expected, "announced: {is_announced}");
    }
}

#[test]
fn a_report_of_the_next_epoch_voids_no_later_delegation() {
    let of_later_term = DelegationRecord { term: Term(6), ..delegation(1, &[0, 1, 2]) };
    for later in [of_later_term, delegation(3, &[0, 1, 2])] {
        let mut bench = voter(&[0, 1, 2]);
        bench.message(2, Message::HigherTerm { term: NEXT_EPOCH, exists: false });
        bench.delegate(1, DelegationMessage::Store(delegation(1, &[0, 1, 2])));
        assert!(!bench.is_delegated());
        bench.delegate(1, DelegationMessage::Store(later));
        assert!(bench.is_delegated());
    }
}

#[test]
fn a_learner_without_the_delegation_reports_a_later_promise_of_the_same_epoch() {
    let reports = |promised| {
        let mut bench = Bench::with(manifest(4, 1, &[1, 2, 3], -1), LOG, 10, |bench| {
            let mut start = start(LOG, 10);
            start.stored.promised = promised;
            (bench.engine, bench.elections) = (Engine::boot(bench.now, start.into()), Elections::Voters);
        });
        bench.message(1, Message::Elected { term: Term(4), primary: process(1) });
        let report = Message::HigherTerm { term: promised, exists: false };
        bench.seen.iter().any(|c| matches!(c, Command::Send { to, message: PeerMessage::Core(message) } if *to == node(1) && *message == report))
    };
    holds(Mutant::LearnerPromiseUnreported, || reports(Term(6)));
    assert!(!reports(NEXT_EPOCH));
}

#[test]
fn a_stopping_voter_keeps_its_vote_only_once_its_new_primary_has_reported_an_outage() {
    let mut bench = Bench::with(manifest(5, 1, &[0, 1, 2], -1), LOG, 8, |bench| {
        bench.elections = Elections::Voters;
        bench.boot_with(start(LOG, 8), DelegationRecord { term: Term(5), ..delegation(1, &[0, 1, 2]) });
    });
    let follows = |command: &Command| if let Command::Follow { stream, .. } = command { Some(*stream) } else { None };
    let stream = bench.seen.iter().rev().find_map(follows).expect("it follows n1");
    let has_left = |bench: &Bench| bench.seen.iter().any(|command| matches!(command, Command::Left));
    bench.handle(Event::Stop);
    bench.handle(welcome(stream, 10, run(1, 10), 10));
    bench.advance(300);
    assert!(bench.engine.status(bench.now).primary_ready && !has_left(&bench));
    let beat = PrimaryHeartbeat { term: Term(5), bucket_age: None, ..bench.engine.beat(stream) };
    bench.handle(Event::FromPrimary { stream, frame: ToReplica::Beat(beat) });
    bench.advance(50);
    assert!(has_left(&bench));
}

#[test]
fn a_learner_that_stops_during_an_outage_claims_no_vote() {
    for (voters, text) in [([0, 1, 2], "could not leave the cluster"), ([1, 2, 3], "not marked as stopped")] {
        let mut bench = Bench::with(manifest(5, 1, &voters, -1), LOG, 8, |bench| {
            (bench.elections, bench.bucket_down) = (Elections::Voters, true);
            bench.boot_with(start(LOG, 8), DelegationRecord { term: Term(5), ..delegation(1, &voters) });
        });
        bench.handle(Event::Stop);
        bench.advance(6_000);
        assert_eq!(bench.engine.stops_as_voter(), voters.contains(&0));
        bench.handle(Event::Finish);
        bench.advance(100);
        let undone = crate::rules::stops::undone(&bench);
        assert!(undone.contains(text), "{undone}");
    }
}

#[test]
fn a_stopping_primary_waits_briefly_for_its_delegation() {
    // The voters use odd terms, and the Elector even ones.
    for (can_delegate, term) in [(true, Term(5)), (false, Term(6))] {
        let mut bench = Bench::with(manifest(4, 0, &[0, 1, 2], -1), LOG, 10, |bench| {
            (bench.elections, bench.elector) = (Elections::Voters, true);
        });
        bench.advance(100);
        bench.record_stored(1, 1);
        bench.follow(1, 1, LOG, 10);
        bench.follow(2, 2, LOG, 10);
        bench.handle(Event::Stop);
        bench.advance(200);
        assert_eq!(bench.election_terms(), []);
        if can_delegate {
            assert!(bench.append(11));
            bench.receipt(1, 1, 11);
            bench.receipt(2, 2, 11);
        }
        bench.advance(150);
        if !can_delegate {
            // The successor does not run the election that it was asked for, so the Elector does.
            bench.advance(210);
        }
        assert_eq!(bench.election_terms(), [term]);
    }
}

/// A store on a local disk responds that fast.
#[test]
fn an_announcement_is_retried_after_a_read_within_the_same_millisecond() {
    let mut bench = serving_when_the_bucket_returns();
    bench.swap = Some(BucketResult::Lost);
    for _ in 0..10 {
        bench.receipt(2, 1, 11);
        bench.advance(50);
    }
    assert!(!bench.swaps.is_empty());
    bench.swap = None;
    bench.advance(250);
    assert_eq!(bench.manifest.term, Term(5));
}
