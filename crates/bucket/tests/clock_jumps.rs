//! History under clocks that jump in both directions, compared with the true time.

use crate::support::*;
use netsy_api::ids::{ChunkSeq, LogIndex, UnixMillis};
use netsy_bucket::expiry::{DatedSnapshot, MeasuredAges, StoreAges, Uptime, Witnesses, history_start};
use netsy_bucket::snapshot::{SnapshotOptions, list_snapshots, read_snapshot_manifest, write_snapshot};
use netsy_bucket::upkeep::gc::{GarbageCollector, GcPolicy};
use netsy_objects::bucket::Listed;
use netsy_objects::layout;
use rand_xoshiro::Xoshiro256PlusPlus;
use rand_xoshiro::rand_core::{Rng, SeedableRng};
use std::collections::HashSet;

const HOUR: i64 = 3_600_000;
const RETENTION: i64 = 24 * HOUR;
const STEP_MAX: i64 = 6 * HOUR;
const OFFSETS: [i64; 7] = [0, HOUR, -HOUR, 30 * HOUR, -7 * RETENTION, 400 * RETENTION, -20_000 * RETENTION];

/// A machine whose clock errs by `offset`.
struct World {
    random: Xoshiro256PlusPlus,
    true_time: i64,
    offset: i64,
    uptime: Uptime,
}

impl World {
    fn new(seed: u64) -> Self {
        Self {
            random: Xoshiro256PlusPlus::seed_from_u64(seed),
            true_time: 20_000 * RETENTION,
            offset: 0,
            uptime: uptime(0),
        }
    }

    fn below(&mut self, bound: i64) -> i64 {
        (self.random.next_u64() % bound.unsigned_abs()) as i64
    }

    fn pass(&mut self, millis: i64) {
        self.true_time += millis;
        self.uptime.millis += millis.unsigned_abs();
    }

    /// Lets time pass. The clock may jump, and the work may move to a machine with any uptime.
    fn pass_with_faults(&mut self) {
        let millis = self.below(STEP_MAX);
        self.pass(millis);
        if self.below(4) == 0 {
            self.offset = OFFSETS[self.below(OFFSETS.len() as i64) as usize];
        }
        if self.below(10) == 0 {
            self.uptime = Uptime { boot: self.uptime.boot + 1, millis: self.below(100 * RETENTION).unsigned_abs() };
        }
    }

    fn wrong_time(&self) -> UnixMillis {
        UnixMillis(self.true_time + self.offset)
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum WrongClock {
    /// The store has no clock.
    MachineWithDirectory,
    Machine,
    Store,
}

#[test]
fn no_single_clock_expires_a_snapshot_and_right_clocks_do() {
    for seed in 0..300 {
        let wrong = [WrongClock::MachineWithDirectory, WrongClock::Machine, WrongClock::Store][seed as usize % 3];
        let mut world = World::new(seed);
        let mut true_times = vec![];
        let mut snapshots = vec![];
        let mut listing = vec![];
        let mut measured = MeasuredAges::default();
        for step in 0..50 {
            let has_faults = step < 40;
            if has_faults {
                world.pass_with_faults();
            } else {
                world.offset = 0;
                world.pass(STEP_MAX);
            }
            if !has_faults && wrong == WrongClock::Machine {
                // Every run is on a new machine, so only the store can confirm an age.
                measured = MeasuredAges::default();
            }

            let right_time = UnixMillis(world.true_time);
            let (now, stored_at) = match wrong {
                WrongClock::MachineWithDirectory => (world.wrong_time(), None),
                WrongClock::Machine => (world.wrong_time(), Some(right_time)),
                WrongClock::Store => (right_time, Some(world.wrong_time())),
            };
            let index = LogIndex(step);
            true_times.push(world.true_time);
            snapshots.push(DatedSnapshot { index, created_at: now });
            listing.push(Listed { key: layout::snapshot_manifest(index), size: 1, stored_at });

            measured.advance(world.uptime);
            measured.track(&snapshots);
            let witnesses = Witnesses { now, store: &StoreAges::of(&listing), measured: &measured };
            let start = history_start(&snapshots, RETENTION.unsigned_abs(), witnesses);
            let age = start.map(|start| world.true_time - true_times[start.0 as usize]);
            assert!(age.is_none_or(|age| age >= RETENTION), "seed {seed}, step {step}, {wrong:?}: {age:?}");
            assert!(step < 45 || age == Some(RETENTION), "seed {seed}, step {step}, {wrong:?}: {age:?}");
        }
    }
}

/// The first chunk whose state can be restored.
async fn first_restorable(writer: &Writer) -> ChunkSeq {
    let mut starts = vec![ChunkSeq(0)];
    for index in list_snapshots(&*writer.bucket).await.unwrap() {
        starts.push(read_snapshot_manifest(writer.log.bucket(), CLUSTER, index).await.unwrap().seq);
    }
    let log = writer.log.list(ChunkSeq(0)).await.unwrap();
    starts.into_iter().find(|start| log.plan(*start, &HashSet::new()).is_ok()).unwrap()
}

#[tokio::test]
async fn garbage_collection_keeps_the_retention_and_the_size_limit_under_any_clock() {
    const LIMIT: u64 = 40_000;
    let mut has_expired = false;
    let mut was_limited = false;
    for seed in 0..4 {
        let limit = (seed % 2 == 1).then_some(LIMIT);
        let mut world = World::new(seed);
        let mut writer = Writer::new(&MemBucket::new());
        let mut ages = MeasuredAges::default();
        let mut uploads = vec![];
        let mut newest = None;
        let mut is_shortened = false;
        for step in 0..30 {
            world.pass_with_faults();
            writer.append(5).await;
            uploads.push((world.true_time, writer.at.seq));
            let spec = writer.spec(world.wrong_time().0);
            let rows = stream_of(writer.rows());
            let written = write_snapshot(writer.log.bucket(), spec, rows, newest.as_ref(), SnapshotOptions::default());
            newest = Some(written.await.unwrap());

            let mut collector = GarbageCollector::new(writer.log.clone()).limit_history(limit).with_ages(ages);
            let policy = GcPolicy { retention_ms: RETENTION, now: world.wrong_time(), uptime: world.uptime };
            collector.run(newest.as_ref(), &policy).await.unwrap();
            ages = collector.ages().clone();
            is_shortened |= collector.has_shortened_history();

            let before_retention = uploads.iter().rfind(|(time, _)| *time <= world.true_time - RETENTION);
            let needed = before_retention.map_or(ChunkSeq(0), |(_, seq)| *seq);
            let first = first_restorable(&writer).await;
            assert!(is_shortened || first <= needed, "seed {seed}, step {step}: starts at {first}, not {needed}");
            let bytes = collector.history_size().await.unwrap().bytes;
            assert!(limit.is_none_or(|limit| bytes <= limit), "seed {seed}, step {step}: {bytes} bytes");
            has_expired |= !is_shortened && first > ChunkSeq(0);
        }
        was_limited |= is_shortened;
    }
    assert!(has_expired && was_limited, "expired: {has_expired}, limited: {was_limited}");
}
