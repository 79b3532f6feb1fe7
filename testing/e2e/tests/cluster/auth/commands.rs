//! Operator commands with etcdctl's user variable in their environment.

use super::{Cluster, ROOT_PASSWORD};

#[tokio::test]
async fn a_user_without_a_password_matters_only_once_auth_is_enabled() {
    let Some(mut cluster) = Cluster::start("", &[]).await else { return };
    let primary = cluster.numbers[0];
    cluster.anonymous[0].put("key").await;
    cluster.nodes.node(primary).options_mut().env.push(("ETCDCTL_USER".into(), "root".into()));
    let set = ["cluster", "set", "--copies-min=1"];
    for command in [&["status"][..], &["member", "list"], &["cluster", "show", "--user=other"], &set] {
        cluster.nodes.command(primary, command).expect("authentication is disabled");
    }

    cluster.enable().await;
    let run = |flags: &[&str]| cluster.nodes.command(primary, &[&set[..], flags].concat());
    let refused = run(&[]).unwrap_err();
    assert!(refused.contains("ETCDCTL_USER \"root\" has no password") && refused.contains("--password"), "{refused}");
    let refused = run(&["--user=alice"]).unwrap_err();
    assert!(refused.contains("--user \"alice\" has no password"), "{refused}");
    run(&["--password", ROOT_PASSWORD]).unwrap();
}
