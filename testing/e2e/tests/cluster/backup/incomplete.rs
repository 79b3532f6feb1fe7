//! Buckets and backups that were copied only in part.

use super::*;

/// Has revisions 2 to 6, each in a chunk of its own.
async fn stopped_cluster() -> Nodes {
    let (mut source, client) = started(1, "").await;
    for number in 0..5 {
        client.put(format!("key/{number}"), "value").await;
    }
    source.node(1).stop().await;
    source
}

fn copy_without_last_chunks(from: &Path, to: &Path, chunks: usize) {
    copy_directory(from, to);
    files(&to.join("log")).iter().rev().take(chunks).for_each(|chunk| std::fs::remove_file(chunk).unwrap());
}

#[tokio::test]
async fn every_command_refuses_a_copy_without_the_end_of_its_log() {
    let source = stopped_cluster().await;
    let whole_backup = source.directory().join("backup");
    backup(&source, &whole_backup).unwrap();
    let (copies, target) = (tempfile::tempdir().unwrap(), Nodes::new(1, ""));
    for (name, original) in [("bucket", source.store()), ("backup", whole_backup)] {
        for (lacking, ends) in [(2, "ends at revision 4 "), (usize::MAX, "ends at revision 1 ")] {
            let copy = copies.path().join(format!("{name}-{lacking}"));
            copy_without_last_chunks(&original, &copy, lacking);
            let (from, to) = (text(&copy), copies.path().join("unused"));
            for refused in [
                run(&["verify", &from]),
                run(&["backup", "--bucket", &from, "--to", &text(&to)]),
                run(&["history", "key/0", "--bucket", &from]),
                run(&["diff", "1", "latest", "--bucket", &from]),
                revert(&source, &from, "2", &[]),
                restore_into(&target, &from, &[]),
            ] {
                let refused = refused.unwrap_err();
                for part in [ends, "reached revision 6 ", "--allow-incomplete"] {
                    assert!(refused.contains(part), "{from}: {refused}");
                }
            }
            assert!(files(&to).is_empty() && files(&target.store()).is_empty());
        }
    }
}

#[tokio::test]
async fn a_registration_shows_that_a_copy_with_an_old_manifest_is_incomplete() {
    let (mut source, client) = started(1, "").await;
    let (store, copy) = (source.store(), source.directory().join("copy"));
    let old = ["cluster.json", "elector.json"].map(|key| (key, std::fs::read(store.join(key)).unwrap()));
    for value in ["1", "2", "3"] {
        client.put("key", value).await;
    }
    source.node(1).stop().await;
    copy_without_last_chunks(&store, &copy, 2);
    for (key, bytes) in &old {
        std::fs::write(copy.join(key), bytes).unwrap();
    }
    assert!(run(&["verify", &text(&copy)]).unwrap_err().contains("reached revision 4 "));
}

#[tokio::test]
async fn an_incomplete_copy_is_restored_on_request_and_reuses_no_revision() {
    let source = stopped_cluster().await;
    let [short, holed, unmarked] = ["short", "holed", "unmarked"].map(|name| source.directory().join(name));
    copy_without_last_chunks(&source.store(), &short, 2);
    copy_directory(&source.store(), &holed);
    std::fs::remove_file(files(&holed.join("log")).iter().nth_back(1).unwrap()).unwrap();
    copy_without_last_chunks(&source.store(), &unmarked, 2);
    for object in ["cluster.json", "elector.json"] {
        std::fs::remove_file(unmarked.join(object)).unwrap();
    }
    for copy in [short, holed, unmarked] {
        let mut target = Nodes::new(1, "");
        restore_into(&target, &copy, &[]).unwrap_err();
        let output = restore_into(&target, &copy, &["--allow-incomplete"]).unwrap();
        assert!(output.contains("3 keys and 0 leases, as of revision 4,") && output.contains("warning: "), "{output}");
        target.start().await;
        assert!(target.node(1).client().await.put("next", "").await > 6);
    }
}

#[tokio::test]
async fn verify_counts_only_live_keys() {
    let (source, client) = started(1, "").await;
    for key in ["a", "b", "c"] {
        client.put(key, "").await;
    }
    client.delete("b").await;
    assert!(run(&["verify", &text(source.store())]).unwrap().contains("cluster e2e, 2 keys."));
}
