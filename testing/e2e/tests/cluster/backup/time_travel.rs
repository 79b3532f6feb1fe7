//! Earlier points of a running cluster.

use super::*;
use base64::prelude::{BASE64_STANDARD, Engine};
use netsy_e2e::ops::{delete, op, prefix, put, txn};
use netsy_e2e::random::Random;
use serde_json::Value;
use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::process::Stdio;

async fn random_write(client: &Client, random: &mut Random, leases: &mut Vec<i64>) {
    let [a, b] = [random.below(12), 12 + random.below(12)].map(|number| format!("key/{number}"));
    let value = vec![random.number() as u8; [0, 7, 5_000][random.below(3) as usize]];
    match random.below(12) {
        0 => leases.push(client.grant(600, 0).await),
        1 if !leases.is_empty() => drop(client.revoke(leases.swap_remove(0)).await.unwrap()),
        2 => drop(client.delete_range(netsy_e2e::ops::delete_range("key/1", "key/2")).await.unwrap()),
        3 => drop(client.txn(txn(vec![], vec![op(put(a, value)), op(delete(b))], vec![])).await.unwrap()),
        // Refused if nothing was written since the last one.
        4 => drop(client.compact(client.revision().await, true).await),
        _ => {
            let mut request = put(if random.chance(50) { a } else { b }, value);
            request.lease = leases.last().copied().filter(|_| random.chance(30)).unwrap_or(0);
            client.try_put(request).await.unwrap();
        }
    }
}

#[tokio::test]
async fn restores_at_random_revisions_equal_what_the_cluster_returned_then() {
    let seed = Random::seed_of_run();
    println!("NETSY_SEED={seed}");
    let mut random = Random::new(seed);
    let (source, client) = started(1, FREQUENT_SNAPSHOTS).await;
    let (mut seen, mut leases) = (BTreeMap::from([(1, vec![])]), vec![]);
    while seen.len() < 150 || manifests(&source.store()).len() < 2 {
        random_write(&client, &mut random, &mut leases).await;
        seen.insert(client.revision().await, keys_at(&client, 0).await);
    }
    let last = client.revision().await;
    client.compact(last, true).await.ok();
    for revision in [1, last].into_iter().chain((0..6).map(|_| 1 + random.below(last as u64) as i64)) {
        let (_nodes, copy) = restored(source.store(), &["--at", &revision.to_string()]).await;
        let keys = keys_at(&copy, 0).await;
        assert!(keys == seen[&revision], "revision {revision}");
        for kv in keys.iter().filter(|kv| kv.lease != 0) {
            assert!(copy.time_to_live(kv.lease).await.unwrap().keys.contains(&kv.key));
        }
        assert_watch_is_compacted(&copy, last + 1).await;
        assert!(copy.put("next", "").await > last + 1_000_000_000);
    }
    assert!(run(&["verify", &text(source.store())]).unwrap().contains("Restorable: revision 1 ("));
}

fn json_lines(printed: &str) -> Vec<Value> {
    printed.lines().filter(|line| line.starts_with('{')).map(|line| serde_json::from_str(line).unwrap()).collect()
}

fn decoded(value: &Value) -> Vec<u8> {
    BASE64_STANDARD.decode(value.as_str().unwrap()).unwrap()
}

#[tokio::test]
async fn history_and_diff_outlive_compaction_and_a_time_selects_a_point() {
    let (source, client) = started(1, "").await;
    let bucket = text(source.store());
    for (key, value) in [("k ", &b"\x1b[2J\xff"[..]), ("k", b"same"), ("gone", b"old"), ("other", b"")] {
        client.put(key, value).await;
    }
    tokio::time::sleep(Duration::from_millis(20)).await;
    for (key, value) in [("k ", "two"), ("k", "same"), ("new", "1")] {
        client.put(key, value).await;
    }
    client.delete("gone").await;
    let (last, _) = client.delete("k ").await;
    client.compact(last, true).await.unwrap();

    let history = json_lines(&run(&["history", "k ", "--json", "--bucket", &bucket]).unwrap());
    let summary =
        |line: &Value| (line["revision"].as_i64().unwrap(), line["type"] == "PUT", decoded(&line["kv"]["value"]));
    let expected = [(2, true, b"\x1b[2J\xff".to_vec()), (6, true, b"two".to_vec()), (10, false, vec![])];
    assert_eq!(history.iter().map(summary).collect::<Vec<_>>(), expected);
    let for_people = run(&["history", "k ", "--config", &cluster_file(&source)]).unwrap();
    assert!(
        for_people.contains(r#"put     by 127.0.0.1  "\u{1b}[2J\xff""#) && !for_people.contains('\x1b'),
        "{for_people}"
    );

    let diff = run(&["diff", "5", "9", "--bucket", &bucket]).unwrap();
    let expected = ["- \"gone\"  \"old\"", r#"~ "k "  "\u{1b}[2J\xff" -> "two""#, "+ \"new\"  \"1\""];
    assert_eq!(diff.lines().take(3).collect::<Vec<_>>(), expected);
    assert!(diff.contains("3 keys changed"), "{diff}");
    let back = json_lines(&run(&["diff", "latest", "5", "--prefix=g", "--json", "--bucket", &bucket]).unwrap());
    assert_eq!(
        (back.len(), &back[0]["change"], decoded(&back[0]["after"]["value"])),
        (1, &"added".into(), b"old".into())
    );

    let fifth = json_lines(&run(&["history", "other", "--json", "--bucket", &bucket]).unwrap()).remove(0);
    let output = restore_into(&Nodes::new(1, ""), &bucket, &["--at", fifth["time"].as_str().unwrap()]).unwrap();
    assert!(output.contains("4 keys and 0 leases, as of revision 5,"), "{output}");
    for outside in ["11", "1h ago", "2100-01-01T00:00Z"] {
        let refused = restore_into(&Nodes::new(1, ""), &bucket, &["--at", outside]).unwrap_err();
        assert!(
            refused.contains("choose a point from revision 1 (") && refused.contains("to revision 10 ("),
            "{refused}"
        );
    }
}

#[tokio::test]
async fn a_time_selects_its_revision_between_any_two_snapshots() {
    let (source, client) = started_with_snapshots_held(FREQUENT_SNAPSHOTS).await;
    let (bucket, to) = (text(source.store()), source.directory().join("backup"));
    // A bucket thins out its snapshots, so the backup is given each of them.
    for _ in 0..5 {
        let newest = manifests(&source.store()).pop();
        write_until(&source, &client, || manifests(&source.store()).pop() != newest).await;
        backup(&source, &to).unwrap();
        copy_directory(&source.store().join("snapshots"), &to.join("snapshots"));
    }
    for change in json_lines(&run(&["history", "filler/3", "--json", "--bucket", &bucket]).unwrap()) {
        for source in [&bucket, &text(&to)] {
            let output = run(&["diff", "1", change["time"].as_str().unwrap(), "--bucket", source]).unwrap();
            assert!(output.contains(&format!("to revision {} (", change["revision"])), "{change}: {output}");
        }
    }
}

#[tokio::test]
async fn a_point_before_the_retention_gets_the_available_range() {
    let (source, client) = started_with_snapshots_held(NO_RETENTION).await;
    client.put("first", "").await;
    let early_chunk = source.store().join(chunk(2));
    write_until(&source, &client, || !early_chunk.exists() && manifests(&source.store()).len() >= 2).await;
    // Segments are named by their first chunk.
    let after_early = source.store().join(format!("segments/{:020}", 3));
    write_until(&source, &client, || files(&source.store().join("segments")).iter().all(|file| *file >= after_early))
        .await;
    let refused = restore_into(&Nodes::new(1, ""), source.store(), &["--at", "2"]).unwrap_err();
    assert!(refused.contains("revision 2 is not available") && !refused.contains("from revision 1 ("), "{refused}");
    assert!(run(&["verify", &text(source.store())]).unwrap().contains("is intact"));
    assert!(restored(source.store(), &[]).await.1.get("first").await.is_some());
}

#[tokio::test]
async fn revert_asks_and_leaves_keys_that_changed_since_the_plan() {
    let (mut nodes, client) = started(1, "").await;
    let (ended, alive) = (client.grant(600, 0).await, client.grant(600, 0).await);
    for (key, lease) in [("app/a", 0), ("app/b", 0), ("app/c", 0), ("app/lock", ended), ("app/leased", alive), ("z", 0)]
    {
        client.try_put(netsy_api::etcdserverpb::PutRequest { lease, ..put(key, "good") }).await.unwrap();
    }
    let good = client.revision().await.to_string();
    client.delete_range(netsy_e2e::ops::delete_range("a", "zz")).await.unwrap();
    client.revoke(ended).await.unwrap();
    client.put("app/b", "bad").await;
    let last = client.put("app/new", "bad").await;
    client.compact(last, true).await.unwrap();

    let (bucket, endpoint) = (text(nodes.store()), nodes.node(1).url());
    let args = ["revert", "--prefix", "app/", "--to", &good, "--bucket", &bucket, "--endpoints", &endpoint];
    assert!(run(&args).unwrap_err().contains("nothing was changed"));
    assert!(run(&[&args[..], &["--dry-run"]].concat()).unwrap().contains("skip    \"app/lock\""));
    assert_eq!(client.revision().await, last);

    let mut revert = netsy(&args).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(revert.stdout.take().unwrap()).lines();
    assert!(lines.any(|line| line.unwrap() == "5 keys to revert."));
    client.put("app/c", "newer").await;
    writeln!(revert.stdin.take().unwrap(), "y").unwrap();
    let output = revert.wait_with_output().unwrap();
    assert!(!output.status.success() && String::from_utf8_lossy(&output.stderr).contains("not reverted: \"app/c\""));
    let found = client.range(prefix("app/")).await.unwrap().kvs;
    let found: Vec<_> = found.iter().map(|kv| (&kv.key[..], &kv.value[..], kv.lease)).collect();
    let expected: [(&[u8], &[u8], i64); 4] =
        [(b"app/a", b"good", 0), (b"app/b", b"good", 0), (b"app/c", b"newer", 0), (b"app/leased", b"good", alive)];
    assert_eq!(found, expected);
    assert!(client.get("z").await.is_none());
    assert!(run(&[&args[..], &["--yes"]].concat()).unwrap().contains("Reverted 1 key."));
}

#[tokio::test]
async fn diff_reads_back_only_to_the_earlier_values_of_the_changed_keys() {
    let (mut nodes, client) = started_with_snapshots_held(FREQUENT_SNAPSHOTS).await;
    client.put("cold", "old").await;
    // More than the largest part.
    for number in 0..34 {
        client.put(format!("large/{number}"), vec![7; 1 << 20]).await;
    }
    for value in ["older", "old"] {
        client.put("warm", value).await;
    }
    let (store, warm) = (nodes.store(), client.revision().await);
    let covers_warm = |path: &PathBuf| read_json(path)["revision"].as_i64() >= Some(warm);
    write_until(&nodes, &client, || manifests(&store).iter().any(covers_warm)).await;
    let before = client.put("hot", "old").await.to_string();
    for key in ["cold", "warm", "hot", "new"] {
        client.put(key, "new").await;
    }
    nodes.node(1).stop().await;
    let diff = |key: &str| run(&["diff", &before, "latest", key, "--bucket", &text(&store)]).unwrap();
    let modified = |key: &str| format!(r#"~ "{key}"  "old" -> "new""#);
    assert!(diff("cold").contains(&modified("cold")));

    for manifest in manifests(&store) {
        let _ = std::fs::write(store.join(read_json(manifest)["parts"][0]["key"].as_str().unwrap()), "damaged");
    }
    for (key, expected) in [("warm", modified("warm")), ("hot", modified("hot")), ("new", r#"+ "new""#.to_owned())] {
        let output = diff(key);
        assert!(output.contains(&expected) && !output.contains("warning"), "{output}");
    }
    let output = diff("cold");
    assert!(output.contains(&modified("cold")) && output.contains("warning"), "it needs the first part: {output}");
}
