//! What a voter measures, and how it reports that to the others.

use super::compare::{Latencies, RoundTrip};
use netsy_api::ids::NodeId;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// A latency is the median of this many samples, and is unknown with fewer than [`SAMPLES_MIN`].
const SAMPLES_MAX: usize = 7;
const SAMPLES_MIN: usize = 3;

/// The newest measurements of one latency.
#[derive(Default)]
pub(super) struct Samples(VecDeque<Duration>);

impl Samples {
    pub(super) fn push(&mut self, sample: Duration) {
        if self.0.len() == SAMPLES_MAX {
            self.0.pop_front();
        }
        self.0.push_back(sample);
    }

    pub(super) fn summary(&self) -> Option<RoundTrip> {
        let mut sorted = Vec::from(self.0.clone());
        sorted.sort_unstable();
        let least = *sorted.first()?;
        let median = *sorted.get((sorted.len() - 1) / 2)?;
        (sorted.len() >= SAMPLES_MIN).then_some(RoundTrip { median, least })
    }
}

/// The response to a probe. Times are in microseconds.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Report {
    /// Missing until the node has stored a few writes.
    #[prost(uint64, optional, tag = "1")]
    sync: Option<u64>,
    #[prost(btree_map = "string, message", tag = "2")]
    round_trips: BTreeMap<String, ReportedTrip>,
    #[prost(bool, tag = "3")]
    is_backlogged: bool,
    #[prost(bool, tag = "4")]
    is_busy: bool,
    #[prost(uint64, tag = "5")]
    hold_remaining: u64,
    #[prost(uint64, tag = "6")]
    hold_length: u64,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
struct ReportedTrip {
    #[prost(uint64, tag = "1")]
    median: u64,
    #[prost(uint64, tag = "2")]
    least: u64,
}

fn micros(duration: Duration) -> u64 {
    duration.as_micros() as u64
}

impl Report {
    /// `hold` is its remaining time and its length.
    pub(super) fn new(latencies: Option<&Latencies>, hold: (Duration, Duration)) -> Self {
        let empty = Self { hold_remaining: micros(hold.0), hold_length: micros(hold.1), ..Self::default() };
        let Some(Latencies { sync, round_trips, is_backlogged, is_busy }) = latencies else { return empty };
        let trip = |trip: &RoundTrip| ReportedTrip { median: micros(trip.median), least: micros(trip.least) };
        let round_trips = round_trips.iter().map(|(name, to)| (name.to_string(), trip(to))).collect();
        Self { sync: Some(micros(*sync)), round_trips, is_backlogged: *is_backlogged, is_busy: *is_busy, ..empty }
    }

    pub(super) fn hold(&self) -> (Duration, Duration) {
        (Duration::from_micros(self.hold_remaining), Duration::from_micros(self.hold_length))
    }

    pub(super) fn latencies(self) -> Option<Latencies> {
        let trip = |(name, ReportedTrip { median, least }): (String, ReportedTrip)| {
            let median = Duration::from_micros(median);
            let least = Duration::from_micros(least);
            Some((NodeId::new(name).ok()?, RoundTrip { median, least }))
        };
        Some(Latencies {
            sync: Duration::from_micros(self.sync?),
            round_trips: self.round_trips.into_iter().filter_map(trip).collect(),
            is_backlogged: self.is_backlogged,
            is_busy: self.is_busy,
        })
    }
}
