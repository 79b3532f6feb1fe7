//! The commands on a bucket that its cluster has left with `netsy cluster move`.

use super::*;
use crate::cluster::etcd_mode::members::{Members, set_store};
use netsy_e2e::{Server, eventually, retry};

#[tokio::test]
async fn the_last_state_of_a_moved_bucket_does_not_pass_for_the_latest() {
    let mut members = Members::new(1, "http", &[]);
    members.start().await;
    let (_, old) = members.storage();
    let server = &mut members.servers[0];
    let revision = server.client().await.put("owner", "before").await.to_string();
    retry(60, async || run(&["get", "owner", "--at", &revision, "--bucket", &old])).await;

    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| text(directory.path().join(name));
    let new = format!("file://{}", path("new"));
    let command = ["cluster", "move", "--to", &new, "--yes", "--endpoints", server.address()];
    retry(60, async || server.command(&command)).await;
    let names_new = |output: String| output.contains(&format!("has moved to {new}"));
    assert!(!names_new(run(&["verify", &old]).unwrap()), "a claim changes nothing");

    // No member with the old settings remains, so the stop must mark the bucket.
    server.stop().await;
    set_store(server, &directory.path().join("new"));
    server.start_again().await;

    let restore = |to: &str, flags: &[&str]| run(&[&["restore", "--from", &old, "--to", &path(to)], flags].concat());
    for refused in [
        restore("refused", &[]),
        restore("refused", &["--allow-incomplete"]),
        restore("later", &["--at", "0s ago"]),
        run(&["get", "owner", "--at", "latest", "--bucket", &old]),
        run(&["diff", "1", "latest", "--bucket", &old]),
    ] {
        assert!(refused.clone().is_err_and(names_new), "{refused:?}");
    }
    assert_eq!(files(&directory.path().join("refused")), [] as [PathBuf; 0]);

    restore("earlier", &["--at", &revision]).unwrap();
    assert!(restore("last", &["--allow-stale"]).is_ok_and(names_new));
    assert!(run(&["history", "owner", "--bucket", &old]).is_ok_and(names_new));
}

#[tokio::test]
async fn a_backup_gets_the_tail_of_the_old_bucket_and_reports_a_gap_once() {
    let mut members = Members::new(3, "http", &[]);
    members.start().await;
    members.await_voters(3).await;
    let (_, old) = members.storage();
    let servers = &mut members.servers;
    let directory = tempfile::tempdir().unwrap();
    let [new, punctual, follower, late] =
        ["new", "punctual", "follower", "late"].map(|name| format!("file://{}", text(directory.path().join(name))));
    let back_up = |from: &str, to: &str| run(&["backup", "--bucket", from, "--to", to]);
    let get = |from: &str, revision: i64| run(&["get", "key", "--at", &revision.to_string(), "--bucket", from]);

    let client = servers[0].client().await;
    let first = client.put("key", "first").await;
    retry(60, async || get(&old, first)).await;
    for to in [&punctual, &follower, &late] {
        back_up(&old, to).unwrap();
    }
    let tail = client.put("key", "tail").await;
    let last = client.put("key", "last").await;
    retry(60, async || get(&old, last)).await;

    let operate = async |server: &Server, args: &[&str]| {
        retry(120, async || server.command(&[args, &["--endpoints", server.address()]].concat())).await
    };
    let names_new = |output: String| output.contains(&format!("has moved to {new}"));
    operate(&servers[0], &["cluster", "move", "--to", &new, "--yes"]).await;
    for (at, server) in servers.iter_mut().enumerate() {
        operate(server, &["status", "--can-stop", &format!("Member-{at}")]).await;
        server.stop().await;
        set_store(server, &directory.path().join("new"));
        server.start_again().await;
        eventually("the old bucket to be marked", || run(&["verify", &old]).is_ok_and(names_new)).await;
    }
    operate(&servers[0], &["status", "--check"]).await;

    // No write came between the two buckets, so these two lack nothing.
    assert!(back_up(&old, &punctual).is_err_and(names_new));
    assert!(run(&["backup", "--follow", "--bucket", &old, "--to", &follower]).is_err_and(names_new));
    for to in [&punctual, &follower] {
        back_up(&new, to).unwrap();
    }

    let gap = format!("the changes of revisions {tail} to {last}");
    let failed = back_up(&new, &late).unwrap_err();
    assert!(failed.contains(&gap) && failed.contains("old bucket"), "{failed}");
    back_up(&new, &late).unwrap();
    assert!(run(&["verify", &late]).unwrap().contains(&format!("Missing: {gap}")));
    get(&late, tail).unwrap_err();
    assert!(back_up(&old, &late).is_err_and(names_new));

    let after = servers[0].client().await.put("key", "after").await;
    retry(60, async || get(&new, after)).await;
    for to in [&punctual, &follower, &late] {
        back_up(&new, to).unwrap();
        let verified = run(&["verify", to]).unwrap();
        assert!(verified.contains("is intact") && !verified.contains("Missing: "), "{to}: {verified}");
        assert!(get(to, tail).unwrap().contains("tail") && get(to, after).unwrap().contains("after"), "{to}");
    }
}
