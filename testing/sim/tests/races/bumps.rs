//! A revision bump is slow to commit, while clients read and its Primary fails (R12, R32).

use super::{A_WHILE, FOR_GOOD, catches, crash, put, scenario};
use netsy_api::etcdserverpb::RangeRequest;
use netsy_history::Request;
use netsy_mutants::Mutant;
use netsy_runtime::simulation::Point;
use netsy_sim::scenario::{DiskFate, Fault};
use netsy_sim::script::{Cluster, Sent};

const SURVIVOR: usize = 1;
const EARLY_READ: &str = "a read was served before the bump";

/// Recovers from the loss of two disks, holds the upload that would commit the bump, and sends a read.
async fn read_during_bump(cluster: &Cluster) -> Sent {
    cluster.call(put("a")).await;
    cluster.uploaded().await;
    cluster.hold(SURVIVOR, Point::Upload);
    for node in [0, 2] {
        cluster.inject(Fault::Crash { node, down: FOR_GOOD, disk: DiskFate::Wiped });
    }

    cluster.until("the survivor reports the quorum loss", || cluster.count("quorum_lost") > 0).await;
    cluster.inject(Fault::Recover);
    cluster.until("the bump is created", || cluster.count("revision_bumped") > 0).await;
    cluster.reached(SURVIVOR, Point::Upload).await;

    let read = cluster.send(SURVIVOR, get());
    cluster.run_for(A_WHILE).await;
    cluster.check(cluster.response(read).is_none(), EARLY_READ);
    read
}

fn get() -> Request {
    Request::Range(RangeRequest { key: "a".into(), ..RangeRequest::default() })
}

async fn check_bumped_once(cluster: &Cluster, read: Sent) {
    let revision = cluster.succeeded(read).await.revision;
    cluster.check((1_000_000_000..2_000_000_000).contains(&revision), &format!("the read has revision {revision}"));
}

#[test]
fn a_read_waits_for_the_revision_bump() {
    catches(Mutant::ServesBeforeBump, EARLY_READ, &scenario(), |cluster| async move {
        let read = read_during_bump(&cluster).await;
        cluster.release(SURVIVOR, Point::Upload);
        check_bumped_once(&cluster, read).await;
    });
}

#[test]
fn a_revision_bump_outlasts_the_crash_of_its_primary() {
    catches(Mutant::ServesBeforeBump, EARLY_READ, &scenario(), |cluster| async move {
        read_during_bump(&cluster).await;
        cluster.inject(crash(SURVIVOR));
        cluster.release(SURVIVOR, Point::Upload);

        cluster.start(SURVIVOR);
        cluster.until("the survivor runs", || cluster.is_running(SURVIVOR)).await;
        cluster.until("the survivor leads", || cluster.primary() == Some(SURVIVOR)).await;
        check_bumped_once(&cluster, cluster.send(SURVIVOR, get())).await;
    });
}
