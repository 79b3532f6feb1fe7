//! Nodes on a copy of their bucket that is incomplete or old.

use netsy_e2e::nodes::Nodes;
use netsy_e2e::{netsy_only, served};
use std::process::Command;
use std::time::Duration;

#[tokio::test]
async fn a_bucket_without_its_newest_chunk_is_served_only_once_that_is_back() {
    netsy_only!();
    let mut nodes = Nodes::new(1, "");
    nodes.start().await;
    let client = nodes.node(1).client().await;
    client.put("first", "1").await;
    let revision = client.put("last", "2").await;
    nodes.node(1).stop().await;
    nodes.node(1).wipe_local_database();
    let chunks = std::fs::read_dir(nodes.store().join("log")).unwrap().map(|file| file.unwrap().path());
    let newest = chunks.filter(|path| path.extension().is_some_and(|ending| ending == "netsy")).max().unwrap();
    let hidden = nodes.directory().join("hidden");
    std::fs::rename(&newest, &hidden).unwrap();

    nodes.spawn();
    let text = served(nodes.node(1), 60, "/readyz?verbose", "is incomplete").await;
    assert!(text.contains(&format!("(revision {revision})")) && text.contains("--allow-incomplete"), "{text}");
    std::fs::rename(hidden, newest).unwrap();
    nodes.node(1).await_ready().await;
    assert_eq!(nodes.node(1).client().await.put("next", "3").await, revision + 1);
}

#[tokio::test]
async fn an_old_copy_of_the_bucket_does_not_get_a_current_database_quarantined() {
    netsy_only!();
    let mut nodes = Nodes::new(1, "");
    nodes.start().await;
    nodes.node(1).stop().await;
    let (store, old) = (nodes.store(), nodes.directory().join("old"));
    assert!(Command::new("cp").arg("-R").args([&store, &old]).status().unwrap().success());
    // The copy registers the node's earlier database.
    nodes.node(1).wipe_local_database();
    nodes.start().await;
    nodes.node(1).client().await.put("key", "value").await;
    nodes.node(1).stop().await;
    std::fs::remove_dir_all(&store).unwrap();
    std::fs::rename(old, store).unwrap();

    let node = nodes.node(1);
    node.spawn();
    assert!(!node.wait_for_exit(Duration::from_secs(30)).await.expect("it exits").success());
    assert!(
        node.log_since_start().contains("an old or incomplete copy") && node.has_local_database(),
        "{}",
        node.log_tail()
    );
}

#[tokio::test]
async fn a_copy_without_the_objects_that_record_its_end_is_refused() {
    netsy_only!();
    let mut nodes = Nodes::new(1, "");
    nodes.start().await;
    nodes.node(1).client().await.put("key", "value").await;
    nodes.node(1).stop().await;
    nodes.node(1).wipe_local_database();
    let store = nodes.store();
    for key in ["cluster.json", "elector.json"] {
        std::fs::remove_file(store.join(key)).unwrap();
    }
    let (from, to) = (store.display().to_string(), nodes.directory().join("backup").display().to_string());
    for follow in [&[][..], &["--follow"]] {
        let refused = nodes.run_netsy(&[&["backup", "--bucket", &from, "--to", &to], follow].concat()).unwrap_err();
        assert!(refused.contains("may be a partial copy"), "{refused}");
    }
    for has_log in [true, false] {
        if !has_log {
            std::fs::remove_dir_all(store.join("log")).unwrap();
        }
        let node = nodes.node(1);
        node.spawn();
        assert!(!node.wait_for_exit(Duration::from_secs(30)).await.expect("it exits").success());
        assert!(node.log_since_start().contains("so it is an incomplete copy"), "{}", node.log_tail());
    }
}
