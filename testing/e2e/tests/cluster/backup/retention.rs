//! What bounds a backup.

use super::*;
use netsy_e2e::eventually;

/// Writes enough for one of the [`FREQUENT_SNAPSHOTS`], and takes it. Returns the revision of a write after the snapshot.
async fn take_snapshot(source: &Nodes, client: &Client) -> i64 {
    let newest = manifests(&source.store()).pop();
    for number in 0..40 {
        client.put(format!("filler/{}", number % 20), number.to_string()).await;
    }
    source.step_until("snapshots", || manifests(&source.store()).pop() != newest).await;
    client.put("key", "kept").await
}

#[tokio::test]
async fn only_a_new_backup_gets_thirty_days() {
    let (source, client) = started(1, "").await;
    client.put("key", "").await;
    let [to, copy] = ["backup", "copy"].map(|name| source.directory().join(name));
    assert!(backup(&source, &to).unwrap().contains("It keeps points for 720h"));

    // As an earlier release leaves a backup by default.
    netsy_e2e::nodes::edit_object(&to.join("cluster.json"), |placeholder| {
        placeholder["holds"]["backup"].as_object_mut().unwrap().remove("retention_ms");
    });
    assert!(backup(&source, &to).unwrap().contains("It keeps every point"));
    assert!(run(&["backup", "--bucket", &text(&to), "--to", &text(copy)]).unwrap().contains("It keeps every point"));
}

#[tokio::test]
async fn a_retention_deletes_old_points_and_is_remembered() {
    let (source, client) = started_with_snapshots_held(FREQUENT_SNAPSHOTS).await;
    let to = source.directory().join("backup");
    let first = client.put("key", "first").await;
    backup(&source, &to).unwrap();
    assert!(backup_with(&source, &to, &["--retention", "0"]).unwrap_err().contains("write forever"));
    take_snapshot(&source, &client).await;
    assert!(!backup_with(&source, &to, &["--retention", "1h"]).unwrap().contains("Deleted"));
    assert!(run(&["verify", &text(&to)]).unwrap().contains("Restorable: revision 1 ("));

    for flags in [&["--retention", "1s"][..], &[]] {
        // Snapshots are copied once in each quarter of the retention.
        tokio::time::sleep(Duration::from_millis(250)).await;
        let kept = take_snapshot(&source, &client).await;
        // A snapshot's age in a directory counts from the run that copies it.
        backup_with(&source, &to, flags).unwrap();
        tokio::time::sleep(Duration::from_millis(1100)).await;
        client.put("key", "later").await;
        let before = files(&to);
        let output = backup_with(&source, &to, flags).unwrap();
        assert!(output.contains("It keeps points for 1s.") && output.contains("Deleted the points before"), "{output}");
        assert_eq!(manifests(&to).len(), 1);
        assert!(before.iter().any(|file| !file.exists()));
        assert!(run(&["verify", &text(&to)]).unwrap().contains("is intact"));
        run(&["diff", &kept.to_string(), "latest", "--bucket", &text(&to)]).unwrap();
    }
    let refused = restore_into(&Nodes::new(1, ""), &to, &["--at", &first.to_string()]).unwrap_err();
    assert!(refused.contains("is not available"), "{refused}");
    assert!(keys_at(&restored(&to, &[]).await.1, 0).await == keys_at(&client, 0).await);
}

#[tokio::test]
async fn a_lost_part_is_copied_again_although_the_log_covers_it() {
    let (source, client) = started_with_snapshots_held(FREQUENT_SNAPSHOTS).await;
    let to = source.directory().join("backup");
    take_snapshot(&source, &client).await;
    backup_with(&source, &to, &["--retention", "1h"]).unwrap();
    let part = files(&to.join("snapshots")).into_iter().find(|file| !file.ends_with("manifest.json")).unwrap();
    std::fs::remove_file(part).unwrap();
    run(&["verify", &text(&to)]).unwrap_err();
    backup(&source, &to).unwrap();
    assert!(run(&["verify", &text(&to)]).unwrap().contains("is intact"));
}

#[tokio::test]
async fn a_damaged_snapshot_keeps_the_points_before_it() {
    let (mut source, client) = started_with_snapshots_held(FREQUENT_SNAPSHOTS).await;
    let to = source.directory().join("backup");
    take_snapshot(&source, &client).await;
    backup_with(&source, &to, &["--retention", "1h"]).unwrap();
    let parts: Vec<_> =
        files(&to.join("snapshots")).into_iter().filter(|file| !file.ends_with("manifest.json")).collect();
    tokio::time::sleep(Duration::from_millis(20)).await;
    client.put("key", "later").await;
    source.node(1).stop().await;
    flip_a_bit(&parts[0]);
    flip_a_bit(&source.store().join(parts[0].strip_prefix(&to).unwrap()));
    let log = files(&to.join("log"));
    assert!(backup_with(&source, &to, &["--retention", "10ms"]).unwrap_err().contains("its old points are kept"));
    assert!(log.iter().all(|chunk| chunk.exists()));
}

#[tokio::test]
async fn a_follower_replaces_chunks_by_their_segment() {
    let (source, client) = started_with_snapshots_held("").await;
    let to = source.directory().join("backup");
    for value in ["1", "2", "3"] {
        client.put("key", value).await;
    }
    backup(&source, &to).unwrap();
    let chunk = to.join(chunk(3));
    assert!(chunk.exists());
    write_until(&source, &client, || !files(&source.store().join("segments")).is_empty()).await;
    let mut follower = netsy_harness::Process::new("follower", source.directory().join("follower.log"));
    follower.start(&mut netsy(&["backup", "--follow", "--bucket", &text(source.store()), "--to", &text(&to)])).unwrap();
    eventually("the chunk to be merged", || !chunk.exists()).await;
    assert!(run(&["history", "key", "--bucket", &text(&to)]).unwrap().contains("3 changes"));
}

#[tokio::test]
async fn a_follower_reports_a_deleted_backup_and_fills_it_again() {
    let (source, client) = started(1, "").await;
    let to = source.directory().join("backup");
    client.put("key", "1").await;
    let mut follower = netsy_harness::Process::new("follower", source.directory().join("follower.log"));
    follower.start(&mut netsy(&["backup", "--follow", "--bucket", &text(source.store()), "--to", &text(&to)])).unwrap();
    eventually("the first run", || follower.log_since_start().contains("Copied")).await;
    let end = format!("to revision {} (", client.put("key", "2").await);
    let is_whole = || run(&["verify", &text(&to)]).is_ok_and(|printed| printed.contains(&end));
    eventually("a pass", is_whole).await;
    std::fs::rename(&to, source.directory().join("deleted")).unwrap();
    eventually("the report", || follower.log_since_start().contains("no longer restorable")).await;
    eventually("a new backup", is_whole).await;
}

#[tokio::test]
async fn a_snapshot_from_a_clock_that_is_behind_expires_no_recent_point() {
    let (source, client) = started_with_snapshots_held(FREQUENT_SNAPSHOTS).await;
    let to = source.directory().join("backup");
    client.put("key", "first").await;
    backup(&source, &to).unwrap();
    write_until(&source, &client, || !manifests(&source.store()).is_empty()).await;
    backup_with(&source, &to, &["--retention", "1h"]).unwrap();
    assert!(!manifests(&to).is_empty());
    for manifest in manifests(&to) {
        netsy_e2e::nodes::edit_object(&manifest, |snapshot| snapshot["created_at"] = 1_000.into());
    }
    assert!(!backup(&source, &to).unwrap().contains("Deleted"));
    assert!(run(&["verify", &text(&to)]).unwrap().contains("Restorable: revision 1 ("));
}

#[tokio::test]
async fn a_restarted_node_continues_to_measure_the_age_of_its_history() {
    let settings = r#""snapshot": { "threshold_records": 40, "retention": "1s" },"#;
    let (mut source, client) = started_with_snapshots_held(settings).await;
    let first = client.put("key", "first").await.to_string();
    let store = text(source.store());
    let is_kept = || run(&["get", "key", "--at", &first, "--bucket", &store]).is_ok();
    take_snapshot(&source, &client).await;
    assert!(is_kept());

    source.node(1).stop().await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    source.start().await;
    let client = source.node(1).client().await;
    take_snapshot(&source, &client).await;
    assert!(!is_kept());
}
