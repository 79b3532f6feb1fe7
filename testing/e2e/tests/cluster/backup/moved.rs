//! The commands on a bucket that its cluster has left with `netsy cluster move`.

use super::*;
use crate::cluster::etcd_mode::members::Members;
use netsy_e2e::{eventually, retry};

#[tokio::test]
async fn the_last_state_of_a_moved_bucket_does_not_pass_for_the_latest() {
    let mut members = Members::new(1, "http", &[]);
    members.start().await;
    let server = &members.servers[0];
    let (_, old) = members.storage();
    let revision = server.client().await.put("owner", "before").await.to_string();
    retry(60, async || run(&["get", "owner", "--at", &revision, "--bucket", &old])).await;

    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| text(directory.path().join(name));
    let new = format!("file://{}", path("new"));
    let command = ["cluster", "move", "--to", &new, "--yes", "--endpoints", server.address()];
    retry(60, async || server.command(&command)).await;
    let names_new = |output: String| output.contains(&format!("has moved to {new}"));
    eventually("the old bucket to be marked", || run(&["verify", &old]).is_ok_and(names_new)).await;

    let restore = |to: &str, flags: &[&str]| run(&[&["restore", "--from", &old, "--to", &path(to)], flags].concat());
    for refused in [
        restore("refused", &[]),
        restore("refused", &["--allow-incomplete"]),
        restore("later", &["--at", "0s ago"]),
        run(&["get", "owner", "--at", "latest", "--bucket", &old]),
        run(&["diff", "1", "latest", "--bucket", &old]),
        run(&["backup", "--bucket", &old, "--to", &path("refused"), "--allow-stale"]),
    ] {
        assert!(refused.clone().is_err_and(names_new), "{refused:?}");
    }
    assert_eq!(files(&directory.path().join("refused")), [] as [PathBuf; 0]);

    restore("earlier", &["--at", &revision]).unwrap();
    assert!(restore("last", &["--allow-stale"]).is_ok_and(names_new));
    assert!(run(&["history", "owner", "--bucket", &old]).is_ok_and(names_new));
}
