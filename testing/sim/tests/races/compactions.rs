//! A compaction deletes only rows that the object log has.

use super::{A_WHILE, catches, overwrite_and_compact, put, scenario};
use netsy_history::Request;
use netsy_mutants::Mutant;
use netsy_runtime::simulation::Point;
use netsy_sim::script::PRIMARY;

#[test]
fn the_upload_of_one_compaction_deletes_no_rows_of_the_next() {
    catches(Mutant::RowsOfNewestGo, "deleted rows of entry", &scenario(), |cluster| async move {
        let revision = cluster.call(put("a")).await.revision;
        cluster.uploaded().await;

        // The held chunk has only the first compaction.
        cluster.hold(PRIMARY, Point::Upload);
        cluster.call(Request::Compact { revision }).await;
        cluster.reached(PRIMARY, Point::Upload).await;

        overwrite_and_compact(&cluster, "a").await;
        cluster.step(PRIMARY, Point::Upload).await;
        cluster.run_for(A_WHILE).await;
    });
}
