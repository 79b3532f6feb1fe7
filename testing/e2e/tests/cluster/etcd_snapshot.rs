//! The Snapshot RPC, checked by restoring its file into a real etcd.

use netsy_api::etcdserverpb::RangeRequest;
use netsy_e2e::ops::{prefix, put, watch_all};
use netsy_e2e::{Client, Options, Server, eventually};
use std::path::PathBuf;
use std::process::Command;

const ETCD_ARGS: &str = "--data-dir={data}/etcd\n--listen-client-urls=http://{client}\n--advertise-client-urls=http://{client}\n\
                         --listen-peer-urls=http://{peer}\n--log-level=warn";

pub fn tool(name: &str) -> PathBuf {
    let directory = std::env::var_os("ETCD37_BIN").expect("ETCD37_BIN is not set: run scripts/test --full etcd-short");
    PathBuf::from(directory).join(name)
}

pub fn run(name: &str, args: &[&str]) -> String {
    let output = Command::new(tool(name)).args(args).output().unwrap();
    assert!(output.status.success(), "{name} {args:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

pub fn etcdctl(server: &Server, command: &str) -> String {
    let usual = ["--endpoints", server.address(), "--dial-timeout=60s", "--command-timeout=60s"];
    let args: Vec<_> = usual.into_iter().chain(command.split(' ')).collect();
    run("etcdctl", &args)
}

/// Saves a snapshot of `source` and starts an etcd from it.
async fn restored(source: &Server, login: &str) -> Server {
    let options =
        Options { template: Some((ETCD_ARGS, String::new())), binary: Some(tool("etcd")), ..Options::default() };
    let mut etcd = Server::new(options);
    std::fs::create_dir_all(etcd.data_dir()).unwrap();
    let [file, data] = ["snapshot.db", "etcd"].map(|name| etcd.data_dir().join(name).display().to_string());
    etcdctl(source, &format!("{login}snapshot save {file}"));
    // This runs bbolt's consistency check.
    run("etcdutl", &["snapshot", "status", &file]);
    run("etcdutl", &["snapshot", "restore", &file, "--data-dir", &data]);
    etcd.spawn();
    eventually("etcd to respond", || {
        assert!(etcd.is_running());
        let status = Command::new(tool("etcdctl")).args(["--endpoints", etcd.address(), "auth", "status"]).output();
        !status.unwrap().stdout.is_empty()
    })
    .await;
    etcd
}

async fn assert_same_at(revision: i64, netsy: &Client, etcd: &Client) {
    let request = RangeRequest { revision, ..prefix("k") };
    let read = async |client: &Client| {
        let found = client.range(request.clone()).await.map_err(|status| status.message().to_owned());
        found.map(|found| (found.header.unwrap().revision, found.kvs))
    };
    assert!(read(netsy).await == read(etcd).await, "revision {revision}");
}

#[tokio::test]
async fn real_etcd_restores_keys_history_leases_and_users() {
    let source = Server::start_with(Options { copies_min: Some(1), ..Options::default() }).await;
    assert_eq!(restored(&source, "").await.client().await.revision().await, 1);

    let netsy = source.client().await;
    let lease = netsy.grant(600, 0).await;
    // More than a hundred leaves, so that the tree has two levels of branches.
    for number in 0..400 {
        let value = vec![number as u8; [0, 10, 4_096, 70_000][number % 4]];
        let mut request = put(format!("k{}", number % 150), value);
        request.lease = if number % 7 == 0 { lease } else { 0 };
        netsy.try_put(request).await.unwrap();
        if number % 50 == 49 {
            netsy.delete(format!("k{}", (number - 3) % 150)).await;
        }
    }
    let (compacted, _) = netsy.delete("k1").await;
    for number in 0..300 {
        netsy.put(format!("k{}", number % 40), vec![1; 20_000]).await;
    }
    let (last, _) = netsy.delete("k2").await;
    netsy.compact(compacted, false).await.unwrap();
    for command in
        ["user add root:secret", "user grant-role root root", "role add app", "role grant-permission app read k l"]
    {
        etcdctl(&source, command);
    }
    for command in ["user add app:password", "user grant-role app app", "auth enable"] {
        etcdctl(&source, command);
    }

    let copy = restored(&source, "--user=root:secret ").await;
    assert!(etcdctl(&copy, "--user=app:password get k3 --keys-only").contains("k3"));
    for server in [&source, &copy] {
        etcdctl(server, "--user=root:secret auth disable");
    }
    let etcd = copy.client().await;
    for revision in [compacted - 1, compacted, compacted + 1, last - 1, last] {
        assert_same_at(revision, &netsy, &etcd).await;
    }
    let history = async |client: &Client| {
        let mut watch = client.watch().await;
        watch.add(netsy_api::etcdserverpb::WatchCreateRequest { start_revision: compacted, ..watch_all() }).await;
        watch.events((last - compacted + 1) as usize).await
    };
    assert!(history(&netsy).await == history(&etcd).await);
    let mut leased = etcd.time_to_live(lease).await.unwrap();
    leased.keys.sort();
    assert_eq!((leased.granted_ttl, leased.keys), (600, netsy.time_to_live(lease).await.unwrap().keys));

    // etcd must be able to split and merge the pages.
    for client in [&netsy, &etcd] {
        let revision = client.put("k", "new").await;
        client.compact(revision, true).await.unwrap();
    }
    assert_same_at(0, &netsy, &etcd).await;
}
