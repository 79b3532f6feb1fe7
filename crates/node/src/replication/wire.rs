//! Converts replication frames between the wire format and the engine's types.

use crate::log::term_starts::TermStart;
use netsy_api::ids::{ChunkSeq, LogIndex, Position, Revision, Term, UnixMillis};
use netsy_api::log::Entry;
use netsy_api::peer;
use netsy_bucket::format::LogPoint;
use netsy_peer::engine_wire::{
    InvalidMessage, incarnation_from_wire, incarnation_to_wire, index_from_wire, number_from_wire, process_from_wire,
    process_to_wire, run_from_wire, run_to_wire, session_from_wire, session_to_wire, term_from_wire,
};
use netsy_protocol::manifest::Recovered;
use netsy_protocol::message::{
    Append, Hello, PrimaryHeartbeat, Receipt, ReplicaHeartbeat, ToPrimary, ToReplica, Welcome,
};
use netsy_protocol::reconcile::{Run, Runs};
use std::sync::Arc;
use thiserror::Error;

/// Why a frame is invalid.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("{0}")]
pub(crate) struct Malformed(String);

impl From<InvalidMessage> for Malformed {
    fn from(error: InvalidMessage) -> Self {
        Self(error.to_string())
    }
}

fn bad<T>(what: impl Into<String>) -> Result<T, Malformed> {
    Err(Malformed(what.into()))
}

pub(crate) fn point(p: &LogPoint) -> peer::LogPoint {
    peer::LogPoint {
        seq: p.seq.0,
        term: p.term.0,
        last_index: p.last_index.0,
        last_term: p.last_term.0,
        next_position: p.next_position.0,
        revision: p.revision.0,
    }
}

pub(crate) fn from_point(p: Option<peer::LogPoint>) -> Result<Option<LogPoint>, Malformed> {
    let Some(p) = p else { return Ok(None) };
    Ok(Some(LogPoint {
        seq: ChunkSeq(number_from_wire("chunk number", p.seq)?),
        term: term_from_wire(p.term)?,
        last_index: index_from_wire(p.last_index)?,
        last_term: term_from_wire(p.last_term)?,
        next_position: Position(number_from_wire("position", p.next_position)?),
        revision: Revision(p.revision),
    }))
}

pub(crate) fn term_start(start: &TermStart) -> peer::TermStart {
    peer::TermStart { term: start.term.0, index: start.index.0, time_ms: start.time.0 }
}

pub(crate) fn from_term_start(start: &peer::TermStart) -> TermStart {
    TermStart { term: Term(start.term), index: LogIndex(start.index), time: UnixMillis(start.time_ms) }
}

/// Encodes a replica's handshake.
pub(crate) fn follow(hello: &Hello) -> peer::ReplicaFrame {
    let follow = peer::Follow {
        process: Some(process_to_wire(&hello.process)),
        term: hello.term.0,
        session: session_to_wire(hello.session),
        promised: hello.promised.0,
        runs: hello.runs.as_slice().iter().copied().map(run_to_wire).collect(),
        stopping: hello.stopping,
        may_load: hello.may_load,
        building: hello.building,
    };
    peer::ReplicaFrame { kind: Some(peer::replica_frame::Kind::Follow(follow)) }
}

/// Decodes a replica's handshake, which must be its first frame.
pub(crate) fn hello(frame: peer::ReplicaFrame) -> Result<Hello, Malformed> {
    let Some(peer::replica_frame::Kind::Follow(follow)) = frame.kind else {
        return bad("a replication stream that does not begin with a handshake");
    };
    let runs = follow.runs.into_iter().map(|run| run_from_wire(Some(run))).collect::<Result<Vec<_>, _>>()?;
    Ok(Hello {
        process: process_from_wire(follow.process)?,
        term: term_from_wire(follow.term)?,
        session: session_from_wire(&follow.session)?,
        promised: term_from_wire(follow.promised)?,
        runs: Runs::new(runs).map_err(|e| Malformed(e.to_string()))?,
        stopping: follow.stopping,
        may_load: follow.may_load,
        building: follow.building,
    })
}

/// Encodes a replica's frame after the handshake.
pub(crate) fn to_primary(frame: &ToPrimary) -> peer::ReplicaFrame {
    use peer::replica_frame::Kind;
    let kind = match frame {
        ToPrimary::Receipt(receipt) => Kind::Receipt(peer::Receipt {
            term: receipt.term.0,
            incarnation: incarnation_to_wire(receipt.incarnation),
            held: receipt.held.0,
        }),
        ToPrimary::Alive(alive) => Kind::Alive(peer::Alive {
            watch_lowest: alive.watch_lowest.map_or(0, |r| r.0),
            watch_floor: alive.watch_floor.map_or(0, |r| r.0),
            stopping: alive.stopping,
            no_snapshots: alive.no_snapshots,
            building: alive.building,
        }),
    };
    peer::ReplicaFrame { kind: Some(kind) }
}

/// Decodes a replica's frame after the handshake.
pub(crate) fn from_replica(frame: peer::ReplicaFrame) -> Result<ToPrimary, Malformed> {
    use peer::replica_frame::Kind;
    let revision = |r: i64| (r > 0).then_some(Revision(r));
    Ok(match frame.kind {
        Some(Kind::Receipt(receipt)) => ToPrimary::Receipt(Receipt {
            term: term_from_wire(receipt.term)?,
            incarnation: incarnation_from_wire(&receipt.incarnation)?,
            held: index_from_wire(receipt.held)?,
        }),
        Some(Kind::Alive(alive)) => ToPrimary::Alive(ReplicaHeartbeat {
            watch_lowest: revision(alive.watch_lowest),
            watch_floor: revision(alive.watch_floor),
            stopping: alive.stopping,
            no_snapshots: alive.no_snapshots,
            building: alive.building,
        }),
        Some(Kind::Follow(_)) => return bad("a replica sent a second handshake"),
        None => return bad("a frame of unknown kind"),
    })
}

/// Encodes a Primary's frame, without the entries of an append.
pub(crate) fn from_primary(frame: &ToReplica, log_end: Option<LogPoint>) -> peer::PrimaryFrame {
    use peer::primary_frame::Kind;
    let log_end = log_end.as_ref().map(point);
    let kind = match frame {
        ToReplica::Welcome(welcome) => Kind::Leading(peer::Leading {
            term: welcome.term.0,
            session: session_to_wire(welcome.session),
            common: welcome.common.0,
            end: Some(run_to_wire(welcome.end)),
            commit: welcome.commit.0,
            recovered: welcome.recovered.map(|r| peer::Recovered { term: r.term.0, index: r.index.0 }),
            log_end,
        }),
        ToReplica::Refused { higher, forgetful } => {
            Kind::NotLeading(peer::NotLeading { higher: higher.map_or(0, |term| term.0), forgetful: *forgetful })
        }
        ToReplica::LoadObjectLog => Kind::LoadObjectLog(peer::LoadObjectLog {}),
        ToReplica::Append(append) => Kind::Append(append_head(append, None)),
        ToReplica::Beat(beat) => Kind::Beat(peer::Beat {
            term: beat.term.0,
            commit: beat.commit.0,
            store_age_ms: beat.bucket_age,
            watch_floor: beat.watch_floor.map_or(0, |r| r.0),
            log_end,
            snapshots: beat.snapshots,
        }),
    };
    peer::PrimaryFrame { kind: Some(kind), term_starts: vec![] }
}

/// Encodes an append without its entries.
pub(crate) fn append_head(append: &Append, log_end: Option<LogPoint>) -> peer::Append {
    peer::Append {
        term: append.term.0,
        prev: Some(run_to_wire(append.prev)),
        runs: append.runs.iter().copied().map(run_to_wire).collect(),
        commit: append.commit.0,
        log_end: log_end.as_ref().map(point),
        entries: vec![],
    }
}

type FromPrimary = (ToReplica, Vec<Arc<Entry>>, Option<LogPoint>);

/// Decodes a Primary's frame, with the entries and the object log's end that it carries.
/// Rejects an append that is empty, skips an index, or has a term that decreases or exceeds the Primary's.
pub(crate) fn to_replica(frame: peer::PrimaryFrame) -> Result<FromPrimary, Malformed> {
    use peer::primary_frame::Kind;
    Ok(match frame.kind {
        Some(Kind::Leading(leading)) => {
            let recovered = match leading.recovered {
                None => None,
                Some(r) => Some(Recovered { term: term_from_wire(r.term)?, index: index_from_wire(r.index)? }),
            };
            let welcome = Welcome {
                term: term_from_wire(leading.term)?,
                session: session_from_wire(&leading.session)?,
                common: index_from_wire(leading.common)?,
                end: run_from_wire(leading.end)?,
                commit: index_from_wire(leading.commit)?,
                recovered,
            };
            (ToReplica::Welcome(welcome), vec![], from_point(leading.log_end)?)
        }
        Some(Kind::NotLeading(not)) => {
            let higher = (not.higher > 0).then_some(term_from_wire(not.higher)?);
            (ToReplica::Refused { higher, forgetful: not.forgetful }, vec![], None)
        }
        Some(Kind::LoadObjectLog(_)) => (ToReplica::LoadObjectLog, vec![], None),
        Some(Kind::Append(append)) => {
            let decoded = netsy_peer::decode_entries(&append).map_err(|e| Malformed(e.to_string()))?;
            let entries: Vec<Arc<Entry>> = decoded.into_iter().map(Arc::new).collect();
            let term = term_from_wire(append.term)?;
            let prev = run_from_wire(append.prev)?;
            let log_end = from_point(append.log_end)?;
            let head =
                Append { term, prev, runs: runs_of(term, prev, &entries)?, commit: index_from_wire(append.commit)? };
            (ToReplica::Append(head), entries, log_end)
        }
        Some(Kind::Beat(beat)) => {
            let message = PrimaryHeartbeat {
                term: term_from_wire(beat.term)?,
                commit: index_from_wire(beat.commit)?,
                bucket_age: beat.store_age_ms,
                watch_floor: (beat.watch_floor > 0).then_some(Revision(beat.watch_floor)),
                snapshots: beat.snapshots,
            };
            (ToReplica::Beat(message), vec![], from_point(beat.log_end)?)
        }
        None => return bad("a frame of unknown kind"),
    })
}

/// Validates entries from the Primary of `term` and returns their term runs. The runs are derived from the entries
/// themselves, so that the engine checks exactly what is stored.
fn runs_of(term: Term, prev: Run, entries: &[Arc<Entry>]) -> Result<Vec<Run>, Malformed> {
    let mut runs: Vec<Run> = Vec::with_capacity(1);
    let mut before = prev;
    for entry in entries {
        if entry.index != before.last_index.next() || entry.term < before.term {
            return bad(format!(
                "entry {} of term {} after entry {} of term {}",
                entry.index, entry.term, before.last_index, before.term
            ));
        }
        before = Run { term: entry.term, last_index: entry.index };
        match runs.last_mut() {
            Some(run) if run.term == entry.term => run.last_index = entry.index,
            _ => runs.push(before),
        }
    }
    // A Primary has no entry of a later term. If one were stored here, no Primary before that term could truncate it
    // (R7).
    if before.term > term {
        return bad(format!("entry {} of term {} from the Primary of term {term}", before.last_index, before.term));
    }
    if runs.is_empty() { bad("an append without entries") } else { Ok(runs) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use netsy_api::ids::{Incarnation, LogIndex, NodeId, Session, UnixMillis};
    use netsy_protocol::manifest::ProcessId;

    #[test]
    fn frames_round_trip() {
        let me = ProcessId {
            node_id: NodeId::new("a").expect("valid"),
            incarnation: Incarnation(7),
            session: Session(1 << 100),
        };
        let runs = [(1, 3), (4, 9)].map(|(term, last)| Run { term: Term(term), last_index: LogIndex(last) });
        let presented = Hello {
            process: me,
            term: Term(5),
            session: Session(9),
            promised: Term(5),
            runs: Runs::new(runs).expect("rising"),
            stopping: true,
            may_load: true,
            building: true,
        };
        assert_eq!(hello(follow(&presented)), Ok(presented));
        let receipt = Receipt { term: Term(5), incarnation: Incarnation(7), held: LogIndex(12) };
        let alive =
            ReplicaHeartbeat { watch_lowest: Some(Revision(4)), no_snapshots: true, ..ReplicaHeartbeat::default() };
        let building = ReplicaHeartbeat { building: true, ..ReplicaHeartbeat::default() };
        for frame in [ToPrimary::Receipt(receipt), ToPrimary::Alive(alive), ToPrimary::Alive(building)] {
            assert_eq!(from_replica(to_primary(&frame)), Ok(frame));
        }
        let welcome = ToReplica::Welcome(Welcome {
            term: Term(5),
            session: Session(3),
            common: LogIndex(8),
            end: runs[1],
            commit: LogIndex(7),
            recovered: Some(Recovered { term: Term(2), index: LogIndex(1) }),
        });
        let term = Term(5);
        let commit = LogIndex(2);
        let watch_floor = Some(Revision(3));
        let beat = PrimaryHeartbeat { term, commit, bucket_age: Some(0), watch_floor, snapshots: true };
        let end = LogPoint { seq: ChunkSeq(4), ..LogPoint::START };
        for frame in [welcome, ToReplica::Beat(beat)] {
            assert_eq!(to_replica(from_primary(&frame, Some(end))), Ok((frame, vec![], Some(end))));
        }
        let refused = ToReplica::Refused { higher: Some(Term(9)), forgetful: false };
        let forgetful = ToReplica::Refused { higher: None, forgetful: true };
        for frame in [refused, forgetful, ToReplica::LoadObjectLog] {
            assert_eq!(to_replica(from_primary(&frame, None)), Ok((frame, vec![], None)));
        }
        let append = Append { term: Term(5), prev: runs[0], runs: vec![], commit: LogIndex(2) };
        assert!(to_replica(from_primary(&ToReplica::Append(append), None)).is_err(), "an append without entries");
    }

    #[test]
    fn an_index_without_a_successor_is_refused() {
        let term = Term(5);
        let incarnation = Incarnation(7);
        let receipt = Receipt { term, incarnation, held: LogIndex(u64::MAX) };
        assert!(from_replica(to_primary(&ToPrimary::Receipt(receipt))).is_err());
        let beat =
            PrimaryHeartbeat { term, commit: LogIndex(2), bucket_age: None, watch_floor: None, snapshots: false };
        let frame = ToReplica::Beat(beat.clone());
        let end = LogPoint { last_index: LogIndex(u64::MAX), ..LogPoint::START };
        assert!(to_replica(from_primary(&frame, Some(LogPoint::START))).is_ok());
        assert!(to_replica(from_primary(&frame, Some(end))).is_err());
        let frame = ToReplica::Beat(PrimaryHeartbeat { commit: LogIndex(u64::MAX), ..beat });
        assert!(to_replica(from_primary(&frame, None)).is_err());
    }

    #[test]
    fn an_entry_of_a_later_term_than_its_primarys_is_refused() {
        let prev = Run { term: Term(4), last_index: LogIndex(9) };
        let entry = |index, term| {
            let time = UnixMillis(0);
            let revision = Revision(1);
            Arc::new(Entry { index: LogIndex(index), term: Term(term), time, revision, mutations: vec![] })
        };
        let runs = [(4, 10), (5, 11)].map(|(term, last)| Run { term: Term(term), last_index: LogIndex(last) });
        assert_eq!(runs_of(Term(5), prev, &[entry(10, 4), entry(11, 5)]), Ok(runs.to_vec()));
        assert!(runs_of(Term(5), prev, &[entry(10, 4), entry(11, u64::MAX)]).is_err());
    }
}
