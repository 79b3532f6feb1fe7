//! Writes take fair turns, at the Primary and at a replica that forwards them.

use netsy_api::etcdserverpb::PutRequest;
use netsy_history::Request;
use netsy_protocol::delegation::Elections;
use netsy_sim::run::{RunResult, run};
use netsy_sim::scenario::{Fault, Scenario};

const AT: u64 = 8_000;
/// The writes of each of two floods. Together they fill the window many times.
const FLOOD: usize = 150;

/// Floods `node` under two prefixes, one after the other, and then sends one write under a third. n0 is Primary.
fn flood(node: usize, fault: Option<Fault>) -> RunResult {
    let put = |at, key: String| {
        (at, node, Request::Put(PutRequest { key: key.into(), value: vec![1; 24 << 10].into(), ..Default::default() }))
    };
    let mut faults = vec![(4_000, Fault::MoveTo { node: 0 })];
    faults.extend(fault.map(|fault| (AT + 10, fault)));
    let mut scenario = Scenario::scripted(7, 3, -1, 10_000, &faults);
    (scenario.elections, scenario.clients_from, scenario.watchers) = (Elections::Voters, 10_000, 0);
    for (at, prefix, count) in [(AT, "first", FLOOD), (AT + 3, "second", FLOOD), (AT + 6, "quiet", 1)] {
        scenario.requests.extend((0..count).map(|number| put(at, format!("/{prefix}/{number}"))));
    }
    let mut result = run(scenario, None, false);
    result.put_keys.retain(|key| key.starts_with(b"/"));
    assert!(result.violations.is_empty(), "n{node}: {:?}", result.violations);
    result
}

#[test]
fn no_flow_waits_for_the_backlog_of_another() {
    for node in [0, 1] {
        let keys = flood(node, None).put_keys;
        assert_eq!(keys.len(), 2 * FLOOD + 1, "n{node}");
        // In order of arrival, these would all be the first flood's.
        let early = |prefix: &str| keys[..FLOOD].iter().filter(|key| key.starts_with(prefix.as_bytes())).count();
        assert_eq!(early("/quiet/"), 1, "n{node}");
        assert!(early("/second/") > FLOOD / 4, "n{node}: {}", early("/second/"));
    }
}

#[test]
fn queued_writes_outlast_a_leadership_transfer() {
    for (node, successor) in [(0, 1), (1, 1), (1, 2)] {
        let result = flood(node, Some(Fault::MoveTo { node: successor }));
        assert_eq!(result.put_keys.len(), 2 * FLOOD + 1, "n{node} to n{successor}");
    }
}
