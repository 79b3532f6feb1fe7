//! Seeding a new cluster with another's keys: `netsy export`, and `bootstrap.netsy` in the bucket.

use netsy_api::etcdserverpb::{PutRequest, RangeRequest};
use netsy_e2e::nodes::Nodes;
use netsy_e2e::{logged, netsy_only, ops};
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

#[tokio::test]
async fn a_new_cluster_imports_the_keys_of_another() {
    netsy_only!();
    let mut old = Nodes::new(1, "");
    old.start().await;
    let client = old.node(1).client().await;
    for number in 0..50 {
        client.put("often", format!("{number}")).await;
    }
    // More keys than the export reads in one page.
    for number in 0..1200 {
        client.put(format!("many/{number:04}"), "x").await;
    }
    client.put("gone", "x").await;
    client.delete("gone").await;
    let lease = client.grant(600, 0).await;
    client.try_put(PutRequest { lease, ..ops::put("leased", "x") }).await.expect("a put");
    let revision = client.revision().await;
    let file = old.directory().join("export.netsy");
    let output = old.command(1, &["export", &file.display().to_string()]).expect("exported");
    assert!(output.contains("1202 keys and 1 leases") && output.contains(&format!("revision {revision}")), "{output}");
    let mode = std::fs::metadata(&file).expect("the file").permissions().mode();
    assert_eq!(mode & 0o777, 0o600, "it holds all values");
    let again = old.command(1, &["export", &file.display().to_string()]);
    assert!(again.is_err(), "it writes over nothing: {again:?}");

    let mut new = Nodes::new(3, "");
    std::fs::create_dir_all(new.store()).expect("the store's folder");
    std::fs::copy(&file, new.store().join("bootstrap.netsy")).expect("put there");
    new.start().await;
    new.await_voters(3).await;
    for round in 0..2 {
        for number in 1..=3 {
            let client = new.node(number).client().await;
            assert_eq!(client.get("often").await.expect("a key").value, "49");
            assert!(client.get("gone").await.is_none());
            let many = RangeRequest { count_only: true, ..ops::prefix("many/") };
            assert_eq!(client.range(many).await.expect("a range").count, 1200);
            assert_eq!(client.time_to_live(lease).await.expect("a lease").granted_ttl, 600);
            assert_eq!(client.get("leased").await.expect("a key").lease, lease);
            let old = client.range(RangeRequest { revision: revision + 1, ..ops::get("often") }).await;
            assert!(old.is_err_and(|status| status.message().contains("compacted")), "its history begins there");
        }
        let client = new.node(2).client().await;
        // The import skips one revision and uses two for the keys.
        let next = client.put("next", "x").await;
        assert!(
            if round == 0 { next == revision + 4 } else { next > revision + 1_000_000_000 },
            "{next} in round {round}"
        );
        // Restarts from the bucket alone. The bootstrap file is now ignored.
        std::fs::write(new.store().join("bootstrap.netsy"), "of no use").expect("written over");
        for number in 1..=3 {
            new.node(number).stop().await;
            new.node(number).wipe_local_database();
        }
        new.start().await;
    }
}

#[tokio::test]
async fn an_invalid_bootstrap_file_prevents_cluster_creation() {
    netsy_only!();
    let mut nodes = Nodes::new(1, "");
    std::fs::create_dir_all(nodes.store()).expect("the store's folder");
    let file = nodes.store().join("bootstrap.netsy");
    std::fs::write(&file, "no such file").expect("put there");
    nodes.spawn();
    logged(nodes.node(1), 60, &["bootstrap.netsy"]).await;
    nodes.node(1).try_await_ready(Duration::ZERO).await.expect_err("it must not begin");
    std::fs::remove_file(&file).expect("removed");
    nodes.node(1).await_ready().await;
}
