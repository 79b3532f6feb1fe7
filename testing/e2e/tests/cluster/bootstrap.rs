//! Seeding a new cluster with another's keys: `bootstrap.netsy` in the bucket.

use netsy_api::etcdserverpb::RangeRequest;
use netsy_e2e::nodes::Nodes;
use netsy_e2e::{logged, netsy_only, ops};
use std::time::Duration;

/// What `netsy export` wrote at [`EXPORTED_REVISION`]: the keys `often` and `leased`, after `gone` was deleted.
const EXPORT: &[u8] = include_bytes!("bootstrap.netsy");
const EXPORTED_REVISION: i64 = 6;

#[tokio::test]
async fn a_new_cluster_imports_an_earlier_releases_export() {
    netsy_only!();
    let revision = EXPORTED_REVISION;
    let mut new = Nodes::new(3, "");
    std::fs::create_dir_all(new.store()).expect("the store's folder");
    std::fs::write(new.store().join("bootstrap.netsy"), EXPORT).expect("put there");
    new.start().await;
    new.await_voters(3).await;
    for round in 0..2 {
        for number in 1..=3 {
            let client = new.node(number).client().await;
            assert_eq!(client.get("often").await.expect("a key").value, "49");
            assert!(client.get("gone").await.is_none());
            let lease = client.get("leased").await.expect("a key").lease;
            assert_eq!(client.time_to_live(lease).await.expect("a lease").granted_ttl, 600);
            let old = client.range(RangeRequest { revision: revision + 1, ..ops::get("often") }).await;
            assert!(old.is_err_and(|status| status.message().contains("compacted")), "its history begins there");
        }
        let client = new.node(2).client().await;
        // The import skips one revision and uses one for the keys.
        let next = client.put("next", "x").await;
        assert!(
            if round == 0 { next == revision + 3 } else { next > revision + 1_000_000_000 },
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
