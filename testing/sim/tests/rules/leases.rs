//! R9 (iii): read leases, used when an election needs no promises.

use crate::rules::bench::{Bench, election_with, holds, manifest, process, run, start};
use netsy_api::ids::{Session, Term};
use netsy_mutants::Mutant;
use netsy_protocol::engine::Engine;
use netsy_protocol::event::{BucketResult, Event};
use netsy_protocol::manifest::{Manifest, ProcessId};
use netsy_protocol::read::ReadStart;

/// n0 is Primary of term 5 with `quorum` 0.
fn bucket_only(adjust: impl FnOnce(&mut Manifest)) -> Bench {
    let mut m = manifest(5, 0, &[0, 1, 2], 0);
    adjust(&mut m);
    Bench::new(m, &[(1, 10)], 10)
}

#[test]
fn a_new_primary_waits_for_old_leases() {
    holds(Mutant::NoLeaseWait, || {
        let mut bench = bucket_only(|_| {});
        let early = bench.leads();
        bench.advance(2_100);
        !early && bench.leads()
    });
    // There is no wait if the old session released its lease.
    assert!(bucket_only(|m| m.released = Some(process(9).session)).leads());
    // An earlier process of the same node may have been Primary without waiting out its own predecessor's lease.
    holds(Mutant::SameNodeSkipsLeaseWait, || {
        let earlier = ProcessId { session: Session(55), ..process(0) };
        !bucket_only(|m| m.previous = Some(earlier.clone())).leads()
    });
}

#[test]
fn the_lease_wait_blocks_reads() {
    // A read here could return an entry that the old Primary, still under its lease, omits from a later read.
    holds(Mutant::LeaseWaitForWritesOnly, || {
        let mut bench = bucket_only(|_| {});
        let read = bench.read();
        let waits = matches!(read, ReadStart::Wait(_) | ReadStart::NoPrimary);
        waits && bench.served() == 0
    });
}

#[test]
fn the_lease_wait_blocks_manifest_changes() {
    // If the manifest had another quorum, the next Primary would not wait, although old leases are still valid.
    holds(Mutant::LeaseWaitForWritesOnly, || {
        let mut bench = bucket_only(|_| {});
        bench.handle(Event::SetCluster { quorum: Some(1), copies_min: None });
        bench.swaps.is_empty()
    });
}

#[test]
fn a_lease_counts_from_when_the_read_was_sent() {
    holds(Mutant::LeaseFromAnswer, || {
        let mut bench = bucket_only(|m| m.released = Some(process(9).session));
        bench.hold_reads = true;
        let ReadStart::Wait(_) = bench.read() else { panic!("no lease yet") };
        let calls = std::mem::take(&mut bench.held_reads);
        bench.now += 1_900;
        let shown = bench.manifest.clone();
        for call in calls {
            bench.handle(Event::BucketDone { call, result: BucketResult::Manifest(Some(shown.clone())) });
        }
        bench.now += 200;
        matches!(bench.read(), ReadStart::Wait(_))
    });
}

#[test]
fn no_lease_while_a_change_is_undecided() {
    // The swap may have taken effect, and under the new quorum a successor would not wait for the lease.
    holds(Mutant::LeaseDuringChange, || {
        let mut bench = bucket_only(|m| m.released = Some(process(9).session));
        bench.follow(1, 1, &[(1, 10)], 10);
        bench.follow(2, 2, &[(1, 10)], 10);
        let _ = bench.read();
        assert!(matches!(bench.read(), ReadStart::Now(_)), "the lease is in force");
        bench.swap = Some(BucketResult::Unknown);
        bench.hold_reads = true;
        bench.handle(Event::SetCluster { quorum: Some(1), copies_min: None });
        matches!(bench.read(), ReadStart::Wait(_))
    });
}

#[test]
fn a_released_lease_is_not_used_again_while_the_release_stands() {
    // This process released its lease in an earlier term. A successor that reads the release would not wait.
    let mut bench = bucket_only(|m| (m.previous, m.released) = (None, Some(process(0).session)));
    bench.swap = Some(BucketResult::Unknown);
    let _ = bench.read();
    assert!(matches!(bench.read(), ReadStart::Wait(_)), "the release stands");
    bench.swap = None;
    bench.advance(2_000);
    let _ = bench.read();
    assert!(matches!(bench.read(), ReadStart::Now(_)), "it is taken back first");
    assert_eq!(bench.manifest.released, None);
}

#[test]
fn a_new_primary_waits_for_the_lease_duration_in_the_manifest() {
    // Half of the nodes were restarted with a shorter lease.
    holds(Mutant::LeaseWaitByOwnSetting, || {
        let mut bench = bucket_only(|m| m.read_lease = Some(10_000));
        bench.advance(9_000);
        let early = bench.leads();
        bench.advance(1_500);
        assert!(bench.leads());
        bench.advance(500);
        assert_eq!(bench.manifest.read_lease, Some(2_000), "from here on its own counts");
        !early
    });
    // Nor does a Primary take a longer lease than the manifest's, which is all that its successor waits for.
    let mut bench = bucket_only(|m| (m.released, m.read_lease) = (Some(process(9).session), Some(500)));
    bench.swap = Some(BucketResult::Unknown);
    let _ = bench.read();
    bench.now += 600;
    assert!(matches!(bench.read(), ReadStart::Wait(_)));
}

#[test]
fn a_release_counts_only_for_its_own_term() {
    // n2 released its lease for n1, which now holds one and is partitioned. n2 is elected again and may exit before
    // n1's lease expires. Its successor must not take the old release to mean that no lease is valid.
    let released_after = |released: u8| {
        let adjust = |m: &mut Manifest| m.released = Some(process(released).session);
        let bench = election_with(0, &[(1, 10)], &[(2, run(1, 10)), (3, run(1, 10))], adjust);
        let elected = bench.swaps.first().expect("elected");
        assert_eq!((elected.term, &elected.primary), (Term(6), &process(2)));
        elected.released
    };
    assert_eq!(released_after(2), None);
    assert_eq!(released_after(1), Some(process(1).session), "of the Primary that is followed");
}

#[test]
fn a_restart_skips_the_lease_wait_only_if_it_served_the_previous_term() {
    // n0's previous process was the last Primary. It promised term 4, and last served in term 3 or 4.
    let leads_at_once = |led: u64| {
        let earlier = ProcessId { session: Session(55), ..process(0) };
        let mut manifest = manifest(5, 0, &[0, 1, 2], 0);
        manifest.previous = Some(earlier.clone());
        let bench = Bench::with(manifest, &[(1, 10)], 10, |bench| {
            let mut start = start(&[(1, 10)], 10);
            (start.stored.promised, start.stored.led) = (Term(4), Some((earlier.session, Term(led))));
            bench.engine = Engine::boot(bench.now, start.into());
        });
        bench.leads()
    };
    assert!(leads_at_once(4));
    assert!(!leads_at_once(3), "in term 4 it may have ended while a lease of another one ran");
}
