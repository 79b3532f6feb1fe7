//! Runs each row of the table in docs/reference/guarantees.md in each commit mode and with both kinds of elections, and checks safety and the
//! availability that clients see.

use netsy_api::etcdserverpb::PutRequest;
use netsy_history::Request;
use netsy_protocol::delegation::Elections;
use netsy_sim::run::{RunResult, run};
use netsy_sim::scenario::{DiskFate, Fault, Scenario, Weather};

/// When the fault begins, in milliseconds. n0 is Primary at that time.
const FROM: u64 = 8_000;
/// How long the fault lasts.
const LENGTH: u64 = 9_000;
/// How long the observation continues after the fault.
const AFTER: u64 = 3_000;
/// The same after a bucket outage: an upload that was sent just before its end times out after 3 s, and is retried within 2 s.
const AFTER_OUTAGE: u64 = 5_500;
/// The longest pause in writes where the cluster must recover by itself, even if the fault persists.
const PAUSE_MAX: u64 = 5_000;
/// With object storage alone, a survivor may have to wait out the Elector's lock and then the read lease.
const STORE_PAUSE_MAX: u64 = 8_500;
/// A Primary that loses the bucket takes longer: two requests that time out after up to 3 s, 2 s of failures, an election, and
/// the lease of 2 s.
const CUT_PAUSE_MAX: u64 = 10_500;

/// The effect of a fault on clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Availability {
    /// Writes continue, after a bounded pause.
    Continues,
    /// No write is acknowledged during the fault; writes resume afterwards.
    Waits,
    /// No write is acknowledged until an operator declares voters lost (R12).
    Halts,
}
use Availability::{Continues, Halts, Waits};

struct Row {
    /// The row's text in the table.
    what: &'static str,
    nodes: usize,
    faults: Vec<(u64, Fault)>,
    length: u64,
    after: u64,
    store_pause_max: u64,
    /// The expected effect with `quorum` -1 (majority) or 1 (one receipt).
    quorum: Availability,
    /// The expected effect with `quorum` 0 (object storage).
    store: Availability,
    /// The expected effect with `quorum` -1 where the voters elect.
    voters: Availability,
}

fn row(what: &'static str, quorum: Availability, store: Availability, faults: &[Fault]) -> Row {
    let faults = faults.iter().map(|fault| (FROM, *fault)).collect();
    Row {
        what,
        nodes: 3,
        faults,
        length: LENGTH,
        after: AFTER,
        store_pause_max: STORE_PAUSE_MAX,
        quorum,
        store,
        voters: quorum,
    }
}

fn crash(node: usize, disk: DiskFate) -> Fault {
    Fault::Crash { node, down: LENGTH, disk }
}

fn rows() -> Vec<Row> {
    let (kept, wiped, length) = (DiskFate::Kept, DiskFate::Wiped, LENGTH);
    let long = CUT_PAUSE_MAX + 1_500;
    let slow = Weather { store_ms: (200, 900), store_lost: 50, store_unanswered: 50, ..Weather::FAIR };
    let thrown_away = (0..3).map(|node| (FROM + LENGTH - 500, Fault::Wipe { node }));
    let jump = |node| (FROM + 50, Fault::Clock { node, by: 3_600_000 });
    vec![
        row("a node that is not Primary crashes", Continues, Continues, &[crash(1, kept)]),
        row("the Primary crashes", Continues, Continues, &[crash(0, kept)]),
        row("a node loses its disk", Continues, Continues, &[crash(1, wiped)]),
        Row { nodes: 5, ..row("a minority crashes", Continues, Continues, &[crash(1, kept), crash(2, kept)]) },
        Row {
            voters: Waits,
            ..row("a majority crashes, the Primary is left", Continues, Continues, &[crash(1, kept), crash(2, kept)])
        },
        row("a majority crashes, the Primary among them", Waits, Continues, &[crash(0, kept), crash(1, kept)]),
        row("all lose power", Waits, Waits, &[crash(0, kept), crash(1, kept), crash(2, kept)]),
        Row {
            faults: [(FROM, Fault::StopAll { down: length })].into_iter().chain(thrown_away).collect(),
            ..row("all are stopped (SIGTERM), and their disks discarded", Waits, Waits, &[])
        },
        row(
            "the disks of a majority are lost at once, without a shutdown",
            Halts,
            Continues,
            &[crash(0, wiped), crash(1, wiped)],
        ),
        Row {
            after: AFTER_OUTAGE,
            ..row("the bucket is unavailable", Continues, Waits, &[Fault::StoreDown { length }])
        },
        row("the bucket is slow, or fails intermittently", Continues, Continues, &[Fault::Weather(slow)]),
        Row {
            length: long,
            store_pause_max: CUT_PAUSE_MAX,
            ..row(
                "only the Primary cannot reach the bucket",
                Continues,
                Continues,
                &[Fault::CutStore { node: 0, length: long }],
            )
        },
        row("the network is partitioned", Continues, Continues, &[Fault::Isolate { node: 0, length }]),
        row("a process pauses, then resumes", Continues, Continues, &[Fault::Pause { node: 0, length }]),
        Row {
            faults: vec![(FROM, crash(0, kept)), jump(0), (FROM + 10_000, crash(1, kept)), (FROM + 10_050, jump(1).1)],
            ..row("a clock is wrong, or jumps", Continues, Continues, &[])
        },
        row("a disk is full", Continues, Continues, &[Fault::FullDisk { node: 0, length }]),
        row("a disk is slow, or hangs", Continues, Continues, &[Fault::SlowDisk { node: 0, length }]),
    ]
}

/// Runs a row with a put through each node four times a second.
fn run_row(row: &Row, quorum: i32, elections: Elections) -> RunResult {
    let end = FROM + row.length + row.after;
    let mut scenario = Scenario::scripted(32, row.nodes, quorum, end + 1_000, &[(4_000, Fault::MoveTo { node: 0 })]);
    // Another node becomes the Elector. A Primary that is also the Elector adds the lock's timeout to some pauses.
    scenario.faults.push((0, Fault::CutStore { node: 0, length: 1_000 }));
    scenario.faults.extend(row.faults.iter().copied());
    (scenario.think_time_max, scenario.elections) = (300, elections);
    let put = |at: u64, node: usize| {
        let (key, value) = (format!("row{node}"), at.to_string());
        (at, node, Request::Put(PutRequest { key: key.into(), value: value.into(), ..PutRequest::default() }))
    };
    scenario.requests = (FROM..end).step_by(250).flat_map(|at| (0..row.nodes).map(move |node| put(at, node))).collect();
    run(scenario, None, false)
}

#[test]
fn each_row_of_the_guarantees_in_each_mode() {
    let mut wrong = vec![];
    for row in rows() {
        let (bucket, voters) = (Elections::Bucket, Elections::Voters);
        for (quorum, elections, expected) in
            [(-1, bucket, row.quorum), (1, bucket, row.quorum), (0, bucket, row.store), (-1, voters, row.voters)]
        {
            let (finding, case) =
                (run_row(&row, quorum, elections), format!("{}, quorum {quorum}, {elections:?}", row.what));
            let (healed, end) = (FROM + row.length, FROM + row.length + row.after);
            let inside: Vec<u64> = finding.puts.iter().copied().filter(|at| (FROM..end).contains(at)).collect();
            let marks: Vec<u64> = [FROM].into_iter().chain(inside.iter().copied()).chain([end]).collect();
            let pause = marks.windows(2).map(|two| two[1] - two[0]).max().unwrap_or_default();
            // Writes in flight when the fault began may still be acknowledged shortly afterwards.
            let meanwhile = inside.iter().filter(|at| (FROM + 1_500..healed - 500).contains(at)).count();
            let later = inside.iter().filter(|at| **at >= healed).count();
            let seen = match (meanwhile, later) {
                _ if finding.halted => Halts,
                (0, 1..) => Waits,
                _ => Continues,
            };
            println!("{case}: {seen:?}, longest pause {pause} ms");
            if !finding.violations.is_empty() {
                wrong.push(format!("{case}: not kept: {:?}", finding.violations));
            }
            if seen != expected
                || seen == Continues && pause > if quorum == 0 { row.store_pause_max } else { PAUSE_MAX }
            {
                wrong.push(format!("{case}: {seen:?}, with a pause of {pause} ms"));
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn the_documented_table_matches_the_tested_rows() {
    let page = include_str!("../../../docs/reference/guarantees.md");
    let (_, table) = page.split_once("| what fails | result |").expect("the table");
    let lines = table.lines().skip(2).take_while(|line| line.starts_with("| "));
    let documented: Vec<&str> = lines.filter_map(|line| line.split(" | ").next()?.strip_prefix("| ")).collect();
    let run: Vec<&str> = rows().iter().map(|row| row.what).collect();
    assert_eq!(documented, run);
}
