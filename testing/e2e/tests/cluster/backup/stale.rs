//! Buckets that are behind their cluster.

use super::*;
use netsy_e2e::{eventually, retry};

const LONE_VOTER: &str = r#""replication": { "copies_min": 1 },"#;
const NO_UPLOADS: &str =
    r#""replication": { "copies_min": 1, "elections": "bucket", "chunk_buffer": { "threshold_age": "10m" } },"#;

#[tokio::test]
async fn a_bucket_that_is_behind_vouches_for_no_later_time() {
    let (mut source, client) = started(1, NO_UPLOADS).await;
    let early = client.put("early", "").await;
    source.node(1).stop().await;
    let lock = source.store().join("elector.json");
    let complete_until = || read_json(&lock)["log_complete_until"].as_i64();
    // Only a time from after the restart shows that the node commits on its disk again.
    let before_restart = complete_until();
    source.start().await;
    source.await_voters(1).await;
    eventually("the cluster to vouch for its bucket", || complete_until() > before_restart).await;
    source.node(1).client().await.put("late", "").await;
    tokio::time::sleep(Duration::from_millis(2100)).await;

    let (target, bucket, to) = (Nodes::new(1, ""), text(source.store()), source.directory().join("backup"));
    let refused = backup_with(&source, &to, &["--stale-after", "2s"]).unwrap_err();
    assert!(
        refused.contains("may lack writes") && refused.contains(&format!("reaches revision {early}.")),
        "{refused}"
    );
    assert!(backup_with(&source, &to, &["--stale-after", "2s", "--allow-stopped"]).is_err());
    assert!(backup_with(&source, &to, &["--allow-stale"]).unwrap().contains("every write acknowledged until 20"));
    for refused in [
        restore_into(&target, &bucket, &["--at", "1s ago"]),
        restore_into(&target, &to, &["--at", "1s ago"]),
        run(&["diff", "1", "1s ago", "--bucket", &bucket]),
    ] {
        let refused = refused.unwrap_err();
        assert!(
            refused.contains(&format!("ends at revision {early} (")) && refused.contains("--allow-stale"),
            "{refused}"
        );
    }
    let output = restore_into(&target, &bucket, &["--at", "1s ago", "--allow-stale"]).unwrap();
    assert!(
        output.contains(&format!("as of revision {early},")) && output.contains("That revision is from 20"),
        "{output}"
    );

    source.node(1).stop().await;
    assert!(restore_into(&Nodes::new(1, ""), &bucket, &["--at", "0s ago"]).unwrap().contains("2 keys"));
}

#[tokio::test]
async fn an_idle_cluster_vouches_for_its_bucket() {
    for (count, settings) in [(1, LONE_VOTER), (3, "")] {
        let (source, client) = started(count, settings).await;
        source.await_voters(count).await;
        let revision = client.put("key", "").await;
        tokio::time::sleep(Duration::from_millis(100)).await;
        let since_1970 = std::time::SystemTime::UNIX_EPOCH.elapsed().unwrap();
        let (time, bucket) = (format!("@{:.3}", since_1970.as_secs_f64()), text(source.store()));
        let output = retry(60, async || run(&["diff", "1", &time, "--bucket", &bucket])).await;
        assert!(output.contains(&format!("to revision {revision} (")), "{output}");
    }
}
