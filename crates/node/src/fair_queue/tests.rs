use super::queue::FairQueue;
use super::window::{WRITES_MIN, Window};
use super::{Admission, Flow, Gate, Permit, Ticket};
use crate::error::Unavailable;
use futures::FutureExt;
use netsy_api::writer::Writer;
use proptest::prelude::*;
use std::collections::VecDeque;
use std::sync::Arc;

const MIB: u64 = 1 << 20;

fn flow(key: &str) -> Flow {
    Flow::of(&Writer::Address([10, 0, 0, 1].into()), key.as_bytes())
}

fn fill_window(gate: &Arc<Gate>) -> Vec<Permit> {
    let admit = |_| match gate.enter(MIB, || panic!("nothing waits")) {
        Ok(Admission::Now(permit)) => permit,
        _ => panic!("the window has space"),
    };
    (0..WRITES_MIN).map(admit).collect()
}

fn queued(gate: &Arc<Gate>, key: &str, bytes: u64) -> Ticket {
    match gate.enter(bytes, || flow(key)) {
        Ok(Admission::Queued(ticket)) => *ticket,
        _ => panic!("{key} is not queued"),
    }
}

#[test]
fn a_flow_is_a_client_and_two_levels_of_the_key() {
    assert_eq!(flow("/registry/pods/a/1"), flow("/registry/pods/b"));
    assert_ne!(flow("/registry/pods/a"), flow("/registry/leases/a"));
    assert_ne!(flow("a/1"), flow("b/1"));
    assert_eq!(flow("a"), flow(""));
    assert_ne!(flow("a"), Flow::of(&Writer::Certificate("app".into()), b"a"));
    assert_ne!(flow("a"), Flow::of(&Writer::Address([10, 0, 0, 2].into()), b"a"));
}

#[test]
fn a_quiet_flow_passes_a_flood_and_cancelled_writes_free_their_memory() {
    let gate = Gate::new(64 << 20);
    let mut window = fill_window(&gate);
    let mut flood: Vec<Ticket> = (0..20).map(|_| queued(&gate, "/flood/k", MIB)).collect();
    let mut quiet = queued(&gate, "/quiet/k", 100);
    assert!((&mut quiet).now_or_never().is_none());
    window[0].leave_window();
    let permit = quiet.now_or_never().expect("its turn").expect("admitted");
    drop((permit, window));
    assert!((&mut flood[0]).now_or_never().is_some_and(|turn| turn.is_ok()));
    drop(flood);
    assert_eq!(gate.free_bytes(), 64 * MIB);
    drop(fill_window(&gate));
}

#[test]
fn the_longest_flow_is_refused_when_memory_is_full() {
    let gate = Gate::new(8 << 20);
    let _window = fill_window(&gate);
    let mut flood: Vec<Ticket> = (0..3).map(|_| queued(&gate, "/flood/k", MIB)).collect();
    assert!(matches!(gate.enter(MIB, || flow("/flood/k")), Err(Unavailable::TooManyRequests)));
    let _quiet = queued(&gate, "/quiet/k", MIB);
    assert!(matches!((&mut flood[2]).now_or_never(), Some(Err(Unavailable::TooManyRequests))));
    assert!((&mut flood[1]).now_or_never().is_none());
}

#[test]
fn a_stream_of_new_prefixes_starves_no_flow() {
    let mut queue = FairQueue::new();
    queue.push(flow("/large/k"), 100_000, true);
    let served = (0..102).any(|prefix| {
        queue.push(flow(&format!("/{prefix}/k")), 1_000, false);
        queue.pop().is_some_and(|(_, is_large)| is_large)
    });
    assert!(served);
}

/// Floods a window for 20 s with writes of 2 KiB. Each commit takes the writes that were waiting when it began, and lasts
/// `round_trip_ms` plus a millisecond for every `writes_per_ms`. Returns the writes and the duration of the last one.
fn last_commit(round_trip_ms: u64, writes_per_ms: u64, clients: usize) -> (usize, u64) {
    let mut window = Window::default();
    let mut pending = VecDeque::new();
    let mut now_ms = 0;
    let mut last = (0, 0);
    let refill = |window: &mut Window, pending: &mut VecDeque<Option<u64>>, now_ms: u64| {
        while pending.len() < clients && window.is_open() {
            pending.push_back(window.enter(2_048).then_some(now_ms));
        }
    };
    refill(&mut window, &mut pending, now_ms);
    while now_ms < 20_000 {
        last = (pending.len(), round_trip_ms + pending.len() as u64 / writes_per_ms);
        now_ms += last.1;
        for _ in 0..last.0 {
            let began = pending.pop_front().flatten();
            window.leave(2_048, began.map(|began_ms| now_ms - began_ms), now_ms);
            refill(&mut window, &mut pending, now_ms);
        }
    }
    last
}

#[test]
fn the_window_fills_a_slow_bucket_and_stays_short_on_a_busy_disk() {
    assert_eq!(last_commit(100, 1_000, 4_000).0, 4_000);
    let (writes, millis) = last_commit(1, 15, 100_000);
    assert!(millis < 50, "{writes} writes in {millis} ms");
}

/// Keeps `in_flight` writes of `cost` queued, over this many `prefixes` of client 0, and adds one quiet write. Returns the
/// bytes that are admitted before it.
fn bytes_before(quiet: (Flow, u64), (in_flight, cost, prefixes): (u64, u64, u64)) -> u64 {
    let mut queue = FairQueue::new();
    let mut flood = (0..).map(|number| Flow { client: 0, prefix: number % prefixes });
    for number in 0..2 * in_flight {
        if number >= in_flight {
            queue.pop();
        }
        queue.push(flood.next().expect("endless"), cost, false);
    }
    queue.push(quiet.0, quiet.1, true);
    let mut passed = 0;
    while let Some((cost, false)) = queue.pop() {
        passed += cost;
        queue.push(flood.next().expect("endless"), cost, false);
    }
    passed
}

#[test]
fn a_flood_over_many_prefixes_pushes_out_no_large_write() {
    for client in [0, 1] {
        let mut queue = FairQueue::new();
        queue.push(Flow { client, prefix: u64::MAX }, 50_000, true);
        (0..1_000).for_each(|prefix| _ = queue.push(Flow { client: 0, prefix }, 1_000, false));
        assert_eq!(queue.evict_for(Some(Flow { client: 0, prefix: 1_000 }), 1_000), None);
        assert_eq!(queue.evict_for(Some(Flow { client: 2, prefix: 0 }), 1_000), Some((1_000, false)));
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn no_keys_or_sizes_let_a_flood_starve_a_quiet_write(
        in_flight in 1..300_u64,
        cost in 1_000..100_000_u64,
        prefixes in prop::sample::select(vec![1, 2, 30, u64::MAX]),
        quiet_cost in 1_000..1_000_000_u64,
    ) {
        let passed = |client| bytes_before((Flow { client, prefix: u64::MAX }, quiet_cost), (in_flight, cost, prefixes));
        prop_assert!(passed(1) <= quiet_cost + 2 * cost, "another client has an equal share");
        prop_assert!(passed(0) <= 2 * (in_flight * cost + quiet_cost) + 2 * cost, "the same client waits twice a single queue");
    }

    /// Client 0 has one prefix, and client 1 has two.
    #[test]
    fn busy_clients_and_their_prefixes_get_equal_bytes_in_order(
        costs in prop::collection::vec(prop::collection::vec(1_000..8_000_u64, 100), 3),
    ) {
        let flows = [Flow { client: 0, prefix: 0 }, Flow { client: 1, prefix: 0 }, Flow { client: 1, prefix: 1 }];
        let mut queue = FairQueue::new();
        for (at, writes) in costs.iter().enumerate() {
            for (number, cost) in writes.iter().enumerate() {
                queue.push(flows[at], *cost, (at, number));
            }
        }
        let mut bytes = [0_u64; 3];
        let mut counts = [0_usize; 3];
        while let Some((cost, (at, number))) = queue.pop() {
            prop_assert_eq!(number, counts[at]);
            counts[at] += 1;
            bytes[at] += cost;
            if !counts.contains(&100) {
                prop_assert!(bytes[0].abs_diff(bytes[1] + bytes[2]) <= 16_000);
                prop_assert!(bytes[1].abs_diff(bytes[2]) <= 16_000);
            }
        }
        prop_assert_eq!(counts, [100; 3]);
        prop_assert!(queue.is_empty());
    }
}
