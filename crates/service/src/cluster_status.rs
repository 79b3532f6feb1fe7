//! Adds what only the service knows to a running node's status.

use crate::metrics::REQUEST_SECONDS;
use crate::{Service, WriteSample};
use netsy_node::Depth;
use netsy_node::report::{ClusterStatus, Migration, Sample, Writes};

/// The status of this node, without `commit` and `history`. It makes every connected node begin a rehearsal of this
/// `depth`, whose result a later status has.
pub async fn of(service: &Service, depth: Depth) -> ClusterStatus {
    let mut status = service.node().cluster_status(depth).await;

    let migration = service.migration_view().migration;
    status.cluster.migration =
        migration.map(|record| Migration { state: record.state_name().to_owned(), from: record.endpoints });

    let Sample { up_ms, writes } = sample(&service.write_sample());
    ClusterStatus { up_ms, writes, ..status }
}

/// The recent samples of the write counters, oldest first. None is newer than the `status`.
pub fn history(service: &Service, status: &ClusterStatus) -> Vec<Sample> {
    let mut samples: Vec<Sample> = service.write_history().iter().map(sample).collect();
    samples.retain(|past| past.up_ms <= status.up_ms);
    samples
}

fn sample(counters: &WriteSample) -> Sample {
    let times = &counters.times;
    let writes = Writes {
        entries_total: counters.entries,
        answered_total: times.count,
        answered_seconds_total: times.seconds,
        answered_within: REQUEST_SECONDS.into_iter().zip(times.within).collect(),
    };
    Sample { up_ms: counters.up.as_millis() as u64, writes }
}
