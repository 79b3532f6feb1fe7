use super::Decision::{AbandonTerm, EmptyVoters, Flush, KeepVote, LeaveVoters, Transfer, Wait};
use super::Vote::{Kept, Stranded, Unconfirmed};
use super::*;

fn replica() -> Facts {
    Facts { delegated: true, ..Facts::default() }
}

fn primary() -> Facts {
    Facts { primary: Some(Phase::Ready), log_needed: true, ..replica() }
}

#[test]
fn a_replica_leaves_the_voters() {
    assert_eq!(replica().decide(), LeaveVoters);
    assert_eq!(Facts { waited: CATCH_UP_MAX - 1, ..replica() }.decide(), LeaveVoters);
}

#[test]
fn a_replica_keeps_its_vote_only_under_a_delegation_and_between_elections() {
    for (facts, vote) in [
        (Facts { set_to_keep_vote: true, ..replica() }, Kept),
        (Facts { set_to_keep_vote: true, lacks_bucket: true, ..replica() }, Kept),
        (Facts { lacks_bucket: true, ..replica() }, Stranded),
        (Facts { removal_blocked: true, ..replica() }, Stranded),
        (Facts { waited: CATCH_UP_MAX, ..replica() }, Stranded),
    ] {
        assert_eq!(facts.decide(), KeepVote(vote), "{facts:?}");
        assert_eq!(Facts { delegated: false, ..facts }.decide(), LeaveVoters, "{facts:?}");
        assert_eq!(Facts { electing: true, ..facts }.decide(), LeaveVoters, "{facts:?}");
    }
}

#[test]
fn a_learner_keeps_no_vote() {
    for set_to_keep_vote in [false, true] {
        let facts = Facts { is_learner: true, set_to_keep_vote, ..replica() };
        assert_eq!(facts.decide(), LeaveVoters);
        assert_eq!(Facts { lacks_bucket: true, ..facts }.decide(), KeepVote(Unconfirmed));
    }
}

#[test]
fn a_primary_transfers_leadership_before_it_keeps_its_vote() {
    let facts = Facts { has_successor: true, has_replica: true, ..primary() };
    assert_eq!(facts.decide(), Transfer);
    assert_eq!(Facts { waited: CATCH_UP_MAX, ..facts }.decide(), Transfer);
    for (facts, vote) in [
        (Facts { set_to_keep_vote: true, ..facts }, Kept),
        (Facts { lacks_bucket: true, ..facts }, Stranded),
        (Facts { uploads_failing: true, ..facts }, Stranded),
    ] {
        assert_eq!(facts.decide(), Transfer, "{facts:?}");
        assert_eq!(Facts { waited: CATCH_UP_MAX, transferring: true, ..facts }.decide(), Wait, "{facts:?}");
        assert_eq!(Facts { waited: CATCH_UP_MAX, ..facts }.decide(), KeepVote(vote), "{facts:?}");
        assert_eq!(Facts { has_successor: false, ..facts }.decide(), KeepVote(vote), "{facts:?}");
    }
}

#[test]
fn a_primary_that_keeps_its_vote_first_uploads_what_it_can() {
    let facts = Facts { set_to_keep_vote: true, uploads_behind: true, ..primary() };
    assert_eq!(facts.decide(), Flush);
    assert_eq!(Facts { uploads_behind: false, ..facts }.decide(), KeepVote(Kept));
    assert_eq!(Facts { uploads_failing: true, ..facts }.decide(), KeepVote(Kept));
    assert_eq!(Facts { lacks_bucket: true, ..facts }.decide(), KeepVote(Kept));
    assert_eq!(Facts { waited: CATCH_UP_MAX, ..facts }.decide(), KeepVote(Kept));
    assert_eq!(Facts { electing: true, ..facts }.decide(), Wait);
}

#[test]
fn the_last_primary_empties_the_voters() {
    assert_eq!(primary().decide(), EmptyVoters);
    assert_eq!(Facts { removal_blocked: true, ..primary() }.decide(), EmptyVoters);
    assert_eq!(Facts { set_to_keep_vote: true, delegated: false, ..primary() }.decide(), EmptyVoters);
}

#[test]
fn a_primary_waits_for_a_lagging_replica_unless_writes_are_paused() {
    let facts = Facts { has_replica: true, ..primary() };
    assert_eq!(Facts { waited: CATCH_UP_MAX - 1, ..facts }.decide(), Wait);
    assert_eq!(Facts { waited: CATCH_UP_MAX, ..facts }.decide(), EmptyVoters);
    assert_eq!(Facts { writes_paused: true, has_successor: true, ..facts }.decide(), EmptyVoters);
}

#[test]
fn a_primary_that_promised_a_later_term_neither_transfers_nor_uploads() {
    let facts = Facts { promised_later_term: true, has_successor: true, uploads_behind: true, ..primary() };
    assert_eq!(facts.decide(), Wait);
    assert_eq!(Facts { set_to_keep_vote: true, ..facts }.decide(), KeepVote(Kept));
    assert_eq!(Facts { waited: CATCH_UP_MAX, ..facts }.decide(), KeepVote(Stranded));
}

#[test]
fn a_primary_elect_abandons_a_slow_takeover_unless_its_log_is_needed() {
    let facts = Facts { primary: Some(Phase::Fencing), waited: CATCH_UP_MAX, ..Facts::default() };
    assert_eq!(facts.decide(), AbandonTerm);
    assert_eq!(Facts { waited: CATCH_UP_MAX - 1, ..facts }.decide(), Wait);
    assert_eq!(Facts { log_needed: true, ..facts }.decide(), Wait);
    assert_eq!(Facts { primary: Some(Phase::Starting), ..facts }.decide(), Wait);
}
