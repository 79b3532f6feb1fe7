//! The engine's messages beyond those of the first release, as release 0.6.0 encodes them.
//!
//! The fixture has one message on each line, in hex. `NETSY_WRITE_FIXTURES=1` appends new ones, and changes none.

use bytes::Bytes;
use netsy_api::destination::Destination;
use netsy_api::ids::{Incarnation, LogIndex, NodeId, Nonce, Session, Term};
use netsy_peer::message_wire::{decode, encode};
use netsy_protocol::delegation::{Delegation, DelegationMessage, DelegationRecord, PrimaryState};
use netsy_protocol::manifest::{ProcessId, Recovered};
use netsy_protocol::message::{Message, PeerMessage};
use netsy_protocol::witness::{Stamp, WitnessMessage};
use std::path::Path;

const TERM: Term = Term(7);
const SESSION: Session = Session(8);

fn process() -> ProcessId {
    ProcessId { node_id: NodeId::new("n1").expect("valid"), incarnation: Incarnation(7), session: SESSION }
}

fn of_witnesses() -> [WitnessMessage; 6] {
    let stamp = || Stamp { voter: process().voter(), term: TERM, number: 2 };
    [
        WitnessMessage::Request { process: process(), boot: 1 },
        WitnessMessage::Store { stamp: stamp(), session: SESSION, known: vec![stamp()] },
        WitnessMessage::Stored { stamp: stamp(), witness: process(), registered: true },
        WitnessMessage::Counted(stamp()),
        WitnessMessage::Superseded(stamp()),
        WitnessMessage::Promised(Box::new(Message::PromiseRefused { election: 1, promised: TERM }), vec![stamp()]),
    ]
}

fn records() -> [DelegationRecord; 3] {
    let recovered = Some(Recovered { term: Term(3), index: LogIndex(4) });
    let delegation =
        Delegation { voters: vec![process().voter()], quorum: -1, copies_min: 1, recovered, config_version: 9 };
    let delegated = DelegationRecord { term: Term(5), number: 2, delegation: Some(delegation), destination: None };
    let destination = Some(Destination { number: 1, claim: Nonce(9), url: "s3://b".to_owned() });
    [DelegationRecord::default(), delegated.clone(), DelegationRecord { destination, ..delegated }]
}

fn with_record(record: DelegationRecord) -> [DelegationMessage; 7] {
    let record = || record.clone();
    let incarnation = Incarnation(7);
    let polled = |primary| DelegationMessage::Polled { record: record(), incarnation, promised: TERM, primary };
    [
        DelegationMessage::Store(record()),
        DelegationMessage::Poll(record()),
        polled(PrimaryState::Heard(Term(5), process())),
        polled(PrimaryState::Electing),
        polled(PrimaryState::Lost),
        DelegationMessage::PromiseRequest { election: u64::MAX, term: TERM, record: record() },
        DelegationMessage::Won { term: TERM, session: SESSION, record: record() },
    ]
}

fn messages() -> Vec<PeerMessage> {
    let mut all: Vec<PeerMessage> = vec![
        Message::ReadIndexAsk { id: 3, session: SESSION }.into(),
        PeerMessage::ConfirmingRead { id: 3, session: SESSION, term: TERM },
        Message::Leave { process: process() }.into(),
        DelegationMessage::Rest(process()).into(),
        Message::Left { process: process() }.into(),
        DelegationMessage::Rests(process()).into(),
        DelegationMessage::Stored { term: TERM, number: 2, incarnation: Incarnation(7), reaches_bucket: true }.into(),
        DelegationMessage::ElectorRequest { election: 1, term: TERM, moves: 2 }.into(),
        DelegationMessage::Trusted { term: TERM, session: SESSION }.into(),
    ];
    all.extend(of_witnesses().map(PeerMessage::from));
    all.extend(records().into_iter().flat_map(with_record).map(PeerMessage::from));
    all
}

#[test]
fn every_message_is_encoded_and_decoded_as_its_fixture() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/v2/engine-messages.txt");
    let hex = |bytes: &Bytes| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    let messages = messages();

    let mut text = std::fs::read_to_string(&path).unwrap_or_default();
    if std::env::var_os("NETSY_WRITE_FIXTURES").is_some() {
        let recorded = text.lines().count();
        text.extend(messages[recorded..].iter().map(|message| hex(&encode(message)) + "\n"));
        std::fs::write(&path, &text).expect("written");
    }

    assert_eq!(text.lines().count(), messages.len());
    for (message, line) in messages.into_iter().zip(text.lines()) {
        let encoded = encode(&message);
        assert_eq!(hex(&encoded), line, "{message:?}");
        assert_eq!(decode(encoded), Ok(message));
    }
}
