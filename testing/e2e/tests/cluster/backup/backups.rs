//! `netsy backup` and `netsy verify`.

use super::*;
use netsy_e2e::random::Random;

fn bytes_in(directory: &Path) -> u64 {
    files(directory).iter().map(|file| file.metadata().unwrap().len()).sum()
}

/// Writes until the bucket has neither the chunk that follows an early backup nor any segment.
async fn write_until_the_log_is_gone(source: &Nodes, client: &Client) {
    let next_chunk = source.store().join(chunk(3));
    write_until(source, client, || !next_chunk.exists() && files(&source.store().join("segments")).is_empty()).await;
}

#[tokio::test]
async fn a_second_backup_copies_what_changed_and_keeps_earlier_points() {
    let (source, client) = started_with_snapshots_held(FREQUENT_SNAPSHOTS).await;
    let (to, mut random) = (source.directory().join("backup"), Random::new(1));
    let mut value = || (0..512).flat_map(|_| random.number().to_le_bytes()).collect::<Vec<_>>();
    for number in 0..300 {
        client.put(format!("key/{number}"), value()).await;
        if number % 100 == 99 {
            source.step("snapshots").await;
        }
    }
    let (first, earlier) = (client.revision().await, keys_at(&client, 0).await);
    backup(&source, &to).unwrap();
    let before = bytes_in(&to);
    for number in [7, 150, 290] {
        client.put(format!("key/{number}"), value()).await;
    }
    assert!(backup(&source, &to).unwrap().contains(&format!("reaches revision {}.", first + 3)));
    assert!(bytes_in(&to) - before < before / 20);
    assert!(backup(&source, &to).unwrap().contains("Copied 0 objects"));

    let latest = keys_at(&client, 0).await;
    client.put("after the backup", "").await;
    assert!(run(&["verify", &text(&to)]).unwrap().contains("is intact: cluster e2e, 300 keys"));
    assert!(keys_at(&restored(&to, &[]).await.1, 0).await == latest);
    assert!(keys_at(&restored(&to, &["--at", &first.to_string()]).await.1, 0).await == earlier);
    let refused = restore_into(&Nodes::new(1, ""), &to, &["--at", "0s ago"]).unwrap_err();
    assert!(refused.contains("is not available"), "{refused}");
}

#[tokio::test]
async fn a_backup_continues_from_a_snapshot_once_the_log_is_gone() {
    let (source, client) = started_with_snapshots_held(NO_RETENTION).await;
    let to = source.directory().join("backup");
    let first = client.put("key", "first").await;
    backup(&source, &to).unwrap();
    client.put("key", "second").await;
    write_until_the_log_is_gone(&source, &client).await;
    let gap = format!("the changes of revisions {} to ", first + 1);
    let failed = backup(&source, &to).unwrap_err();
    assert!(failed.contains(&gap) && failed.contains("snapshot.retention"), "{failed}");
    assert!(failed.contains("limits.history_bytes_max"), "{failed}");
    assert!(backup(&source, &to).unwrap().contains("Copied 0 objects"));
    let verified = run(&["verify", &text(&to)]).unwrap();
    assert!(
        verified.matches("Restorable: ").count() == 2 && verified.contains(&format!("Missing: {gap}")),
        "{verified}"
    );
    assert_eq!(restored(&to, &["--at", &first.to_string()]).await.1.get("key").await.unwrap().value, "first");
    assert_eq!(restored(&to, &[]).await.1.get("key").await.unwrap().value, "second");
    assert!(run(&["history", "key", "--bucket", &text(&to)]).unwrap().contains("2 changes"));

    for file in files(&to) {
        let (key, bytes) = (text(file.strip_prefix(&to).unwrap()), std::fs::read(&file).unwrap());
        flip_a_bit(&file);
        let output = run(&["verify", &text(&to)]).unwrap_err();
        assert!(output.contains(&key), "{key}: {output}");
        std::fs::remove_file(&file).unwrap();
        assert!(run(&["verify", &text(&to)]).is_err(), "{key}");
        std::fs::write(&file, bytes).unwrap();
    }
}

#[tokio::test]
async fn a_backup_that_began_before_the_first_write_is_intact_after_a_gap() {
    let (source, client) = started_with_snapshots_held(NO_RETENTION).await;
    let to = source.directory().join("backup");
    backup(&source, &to).unwrap();
    let skipped = client.put("key", "first").await;
    client.put("key", "second").await;
    write_until_the_log_is_gone(&source, &client).await;
    assert!(backup(&source, &to).unwrap_err().contains("lacks the changes of revisions 2 to "));

    assert!(run(&["verify", &text(&to)]).unwrap().contains("is intact"));
    assert_eq!(restored(&to, &[]).await.1.get("key").await.unwrap().value, "second");
    let refused = restore_into(&Nodes::new(1, ""), &to, &["--at", &skipped.to_string()]).unwrap_err();
    assert!(refused.contains("is not available"), "{refused}");
}

#[tokio::test]
async fn a_follower_reports_a_gap_and_continues() {
    let (source, client) = started_with_snapshots_held(NO_RETENTION).await;
    let to = source.directory().join("backup");
    let first = client.put("key", "first").await;
    backup(&source, &to).unwrap();
    client.put("key", "second").await;
    write_until_the_log_is_gone(&source, &client).await;

    let address = netsy_e2e::ports::free_address();
    let follow = ["backup", "--follow", "--bucket", &text(source.store()), "--to", &text(&to)];
    let mut follower = netsy_harness::Process::new("follower", source.directory().join("follower.log"));
    follower.start(netsy(&follow).args(["--listen-metrics", &address])).unwrap();
    let has_gap = |metrics: String| {
        metrics
            .lines()
            .filter_map(|line| line.strip_prefix("netsy_backup_gap_timestamp_seconds "))
            .any(|time| time != "0")
    };
    wait_for("the metric of the gap", async || netsy_e2e::http::get(&address, "/metrics").await.is_ok_and(has_gap))
        .await;
    let log = follower.log_since_start();
    assert!(log.contains(&format!("lacks the changes of revisions {} to ", first + 1)), "{log}");

    let later = client.put("key", "later").await.to_string();
    netsy_e2e::retry(60, async || run(&["get", "key", "--at", &later, "--bucket", &text(&to)])).await;
}

#[tokio::test]
async fn a_damaged_snapshot_with_no_entry_after_it_is_named() {
    let (source, client) = started(1, "").await;
    client.put("key", "value").await;
    // The log of a restored cluster has no entries.
    let (restored, to) = (source.directory().join("restored"), source.directory().join("backup"));
    run(&["restore", "--from", &text(source.store()), "--to", &format!("file://{}", text(&restored))]).unwrap();
    run(&["backup", "--bucket", &text(&restored), "--to", &text(&to)]).unwrap();
    let manifest = files(&to).into_iter().find(|file| file.ends_with("manifest.json")).unwrap();
    flip_a_bit(&manifest);
    let refused = run(&["verify", &text(&to)]).unwrap_err();
    assert!(refused.contains(&text(manifest.strip_prefix(&to).unwrap())), "{refused}");
}

#[tokio::test]
async fn a_backup_that_lost_objects_is_reported_and_repaired() {
    let (source, client) = started(1, "").await;
    let to = source.directory().join("backup");
    for value in ["1", "2", "3"] {
        client.put("key", value).await;
    }
    backup(&source, &to).unwrap();
    std::fs::remove_file(to.join(chunk(3))).unwrap();
    assert!(backup(&source, &to).unwrap().contains("the backup had lost objects"));
    assert!(run(&["verify", &text(&to)]).unwrap().contains("is intact"));
    std::fs::remove_file(to.join("cluster.json")).unwrap();
    assert!(run(&["verify", &text(&to)]).unwrap_err().contains("cluster.json is missing"));
    for mistyped in ["s3:/bucket/prefix", "GS:bucket", "missing.jsonc"] {
        assert!(backup(&source, Path::new(mistyped)).unwrap_err().contains("neither a URL nor an existing file"));
    }
}

#[tokio::test]
async fn the_lost_objects_of_earlier_points_are_copied_again() {
    let (mut source, client) = started_with_snapshots_held(FREQUENT_SNAPSHOTS).await;
    let to = source.directory().join("backup");
    let first = client.put("key", "first").await;
    write_until(&source, &client, || manifests(&source.store()).len() >= 2).await;
    source.node(1).stop().await;
    // With a retention, the backup also has the newest snapshot, so its latest state survives the loss of the early log.
    backup_with(&source, &to, &["--retention", "30d"]).unwrap();
    assert_eq!(manifests(&to).len(), 1);
    let intact = run(&["verify", &text(&to)]).unwrap();
    let mut random = Random::new(5);
    for round in 0..8 {
        let log = ["log", "segments"].map(|prefix| files(&to.join(prefix))).concat();
        // The first round loses the put, which is in the second chunk or in a segment.
        let is_lost = |path: &&PathBuf| match round {
            0 => path.ends_with(chunk(2)) || path.parent().unwrap().ends_with("segments"),
            1 => true,
            _ => random.chance(30),
        };
        let lost: Vec<_> = log.iter().filter(is_lost).collect();
        for path in &lost {
            std::fs::remove_file(path).unwrap();
        }
        let output = backup(&source, &to).unwrap();
        assert!(run(&["verify", &text(&to)]).is_ok(), "after the loss of {lost:?}");
        assert!(round > 1 || output.contains("the backup had lost objects"), "{output}");
    }
    let first_range = |output: &str| output.lines().find(|line| line.starts_with("Restorable: ")).unwrap().to_owned();
    assert_eq!(first_range(&run(&["verify", &text(&to)]).unwrap()), first_range(&intact));
    assert!(backup(&source, &to).unwrap().contains("Copied 0 objects"));
    assert_eq!(restored(&to, &["--at", &first.to_string()]).await.1.get("key").await.unwrap().value, "first");
}

/// A stopped cluster, and a backup with its whole log and its newest snapshot. The log is too short to be merged.
async fn backup_with_a_snapshot() -> (Nodes, PathBuf) {
    let (mut source, client) = started_with_snapshots_held(r#""snapshot": { "threshold_records": 5 },"#).await;
    let to = source.directory().join("backup");
    for number in 0..10 {
        client.put(format!("key/{number}"), "").await;
    }
    source.step_until("snapshots", || !manifests(&source.store()).is_empty()).await;
    source.node(1).stop().await;
    backup_with(&source, &to, &["--retention", "30d"]).unwrap();
    assert_eq!(manifests(&to).len(), 1);
    (source, to)
}

#[tokio::test]
async fn a_lost_first_seal_is_copied_again_after_the_source_has_deleted_its_early_log() {
    let (source, to) = backup_with_a_snapshot().await;
    std::fs::remove_file(source.store().join(chunk(2))).unwrap();
    std::fs::remove_file(to.join(chunk(1))).unwrap();
    run(&["verify", &text(&to)]).unwrap_err();
    let output = backup(&source, &to).unwrap();
    assert!(output.contains("the backup had lost objects"), "{output}");
    run(&["verify", &text(&to)]).unwrap();
}

#[tokio::test]
async fn a_damaged_original_of_a_lost_object_is_reported() {
    let (source, to) = backup_with_a_snapshot().await;
    std::fs::remove_file(to.join(chunk(2))).unwrap();
    flip_a_bit(&source.store().join(chunk(2)));
    let (Ok(output) | Err(output)) = backup(&source, &to);
    assert!(output.contains(&chunk(2)) && !to.join(chunk(2)).exists(), "{output}");
}

#[tokio::test]
async fn an_object_that_several_repaired_stretches_need_is_copied_once() {
    let (source, to) = backup_with_a_snapshot().await;
    for prefix in ["log", "snapshots"] {
        for path in &files(&to.join(prefix)) {
            std::fs::remove_file(path).unwrap();
        }
    }
    backup(&source, &to).unwrap();
    std::fs::remove_file(to.join(chunk(2))).unwrap();
    let output = backup(&source, &to).unwrap();
    assert!(output.contains("Copied 1 object"), "{output}");
    run(&["verify", &text(&to)]).unwrap();
}

#[tokio::test]
async fn every_damaged_object_of_a_backup_is_replaced_but_never_by_a_damaged_original() {
    let (mut source, client) = started_with_snapshots_held(FREQUENT_SNAPSHOTS).await;
    let to = source.directory().join("backup");
    write_until(&source, &client, || !manifests(&source.store()).is_empty()).await;
    source.node(1).stop().await;
    let back_up = |flags: &[&str]| backup_with(&source, &to, flags).unwrap();
    back_up(&[]);
    let all = ["log", "segments", "snapshots"].map(|prefix| files(&to.join(prefix))).concat();
    let objects: Vec<_> = all.iter().filter(|path| path.extension().is_some_and(|ending| ending == "netsy")).collect();
    let mut random = Random::new(3);
    for round in 0..9 {
        let victim = objects[random.number() as usize % objects.len()];
        let intact = std::fs::read(victim).unwrap();
        match round % 3 {
            0 => std::fs::write(victim, "").unwrap(),
            1 => std::fs::write(victim, &intact[..random.number() as usize % intact.len()]).unwrap(),
            _ => flip_a_bit(victim),
        }
        let output = back_up(if round == 2 { &["--read-all"] } else { &[] });
        assert!(output.contains("replaced 1 damaged object"), "{}: {output}", victim.display());
        assert!(std::fs::read(victim).unwrap() == intact);
    }
    flip_a_bit(&manifests(&to)[0]);
    assert!(back_up(&[]).contains("replaced 1 damaged object"));

    let original = source.store().join(objects[objects.len() / 2].strip_prefix(&to).unwrap());
    std::fs::write(original, "").unwrap();
    drop(backup(&source, &to));
    assert!(run(&["verify", &text(&to)]).unwrap().contains("is intact"));
}

#[tokio::test]
async fn damage_that_the_source_cannot_replace_is_bypassed_with_a_snapshot() {
    let (source, client) = started_with_snapshots_held(NO_RETENTION).await;
    let to = source.directory().join("backup");
    client.put("key", "first").await;
    client.put("key", "second").await;
    // The backup copies no snapshot, so its latest state needs the whole log.
    while source.store().join(chunk(2)).exists() {
        backup_with(&source, &to, &["--retention", "forever"]).unwrap();
        source.step("snapshots").await;
        for number in 0..20 {
            client.put("filler", number.to_string()).await;
        }
    }
    flip_a_bit(&to.join(chunk(2)));

    let output = backup(&source, &to).unwrap();
    assert!(output.contains("1 damaged object that the source cannot replace"), "{output}");
    assert_eq!(restored(&to, &[]).await.1.get("key").await.unwrap().value, "second");
}

#[tokio::test]
async fn a_copy_that_has_diverged_neither_extends_the_backup_nor_serves_a_revert() {
    let (mut original, client) = started(1, "").await;
    client.put("key", "common").await;
    original.node(1).stop().await;
    let mut copy = Nodes::new(1, "");
    copy_directory(&original.store(), &copy.store());
    // In this order, because an empty disk is refused on a copy while the original responds.
    copy.start().await;
    original.start().await;
    copy.node(1).client().await.put("key", "copy").await;
    for value in ["first", "second"] {
        original.node(1).client().await.put("key", value).await;
    }
    let to = copy.directory().join("backup");
    backup(&copy, &to).unwrap();
    assert!(backup(&original, &to).unwrap_err().contains("another cluster or history"));
    let revert = ["revert", "--prefix=", "--to", "0s ago", "--yes", "--bucket", &text(copy.store())];
    assert!(original.command(1, &revert).unwrap_err().contains("ends at revision 3"));
}

#[tokio::test]
async fn a_damaged_log_is_never_copied_and_restores_up_to_the_damage() {
    let (mut source, client) = started(1, "").await;
    for value in ["1", "2", "3"] {
        client.put("key", value).await;
    }
    source.kill_all();
    let key = chunk(3);
    flip_a_bit(&source.store().join(&key));
    let to = source.directory().join("backup");
    let target = Nodes::new(1, "");
    for refused in [backup(&source, &to), restore_into(&target, source.store(), &[])] {
        let refused = refused.unwrap_err();
        assert!(refused.contains(&key) && refused.contains("to revision 2 ("), "{refused}");
    }
    assert!(!to.join(&key).exists());
    assert!(run(&["verify", &text(&to)]).unwrap_err().contains("no backup into it has finished"));
    assert!(run(&["verify", &text(source.store())]).unwrap_err().contains("latest state cannot be restored"));

    // The damage may hide the withdrawal of a user.
    assert!(restore_into(&target, source.store(), &["--at", "2"]).unwrap_err().contains("--allow-incomplete"));
    assert!(restore_into(&target, source.store(), &["--at", "2", "--allow-incomplete"]).unwrap().contains("1 key"));
}

#[tokio::test]
async fn targets_that_hold_something_else_are_refused_and_no_node_starts_on_a_backup() {
    let ((source, client), (namesake, other)) = tokio::join!(started(1, ""), started(1, ""));
    client.put("key", "").await;
    other.put("other", "").await;
    let mut on_backup = Nodes::new(1, "");
    backup(&source, &on_backup.store()).unwrap();
    let objects = files(&on_backup.store());
    assert!(backup(&namesake, &on_backup.store()).unwrap_err().contains("another cluster or history"));
    assert!(backup(&source, &namesake.store()).unwrap_err().contains("is not empty"));
    for target in [&namesake, &on_backup] {
        assert!(restore_into(target, source.store(), &[]).unwrap_err().contains("is not empty"));
    }
    on_backup.spawn();
    assert!(!on_backup.node(1).wait_for_exit(Duration::from_secs(30)).await.unwrap().success());
    assert!(on_backup.node(1).log_since_start().contains("it marks a backup"));
    assert_eq!(files(&on_backup.store()), objects);
}
