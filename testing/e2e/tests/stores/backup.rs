//! Backup and restore between providers, from a source that refuses every write.

use crate::everything::write;
use crate::setup::{Setting, server};
use netsy_e2e::ops::range;
use netsy_fakestore::{Calls, Dialect, FakeStore, Fault, FaultKind, Op};

const SETTING: Setting = Setting { prefix: "cluster", quorum: 0, snapshot_records: 1_000_000 };

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_goes_from_read_only_s3_to_azure_and_restores_into_gcs() {
    let s3 = FakeStore::start(Dialect::S3).await.unwrap();
    let azure = FakeStore::start(Dialect::Azure).await.unwrap();
    let gcs = FakeStore::start(Dialect::Gcs).await.unwrap();
    let mut source = server(Dialect::S3, &s3.endpoint(), SETTING);
    source.start_again().await;
    write(&source.client().await, 0).await;
    let before = source.client().await.range(range([0], [0])).await.unwrap();
    source.kill();

    let files = tempfile::tempdir().unwrap();
    let [from, backup, to] = [&s3, &azure, &gcs].map(|store| {
        let path = files.path().join(format!("{:?}.jsonc", store.dialect()));
        let mut unstarted = server(store.dialect(), &store.endpoint(), SETTING);
        std::fs::write(&path, &unstarted.options_mut().template.as_ref().unwrap().1).unwrap();
        path.display().to_string()
    });
    let forbid_writes = |store: &FakeStore| {
        [Op::Put, Op::Delete, Op::Part]
            .map(|op| store.inject(Fault::new(Calls::new(op, "*"), FaultKind::StatusBefore(403))))
    };
    let s3_writes = forbid_writes(&s3);
    source.command(&["backup", "--config", &from, "--to", &backup]).unwrap();
    let azure_writes = forbid_writes(&azure);
    source.command(&["verify", &backup]).unwrap();
    source.command(&["diff", "1", "latest", "--config", &backup]).unwrap();
    source.command(&["restore", "--from", &backup, "--config", &to]).unwrap();
    assert!(s3_writes.iter().chain(&azure_writes).all(|writes| writes.hits() == 0));

    let mut copy = server(Dialect::Gcs, &gcs.endpoint(), SETTING);
    copy.start_again().await;
    let restored = copy.client().await.range(range([0], [0])).await.unwrap();
    assert!(restored.header.unwrap().revision > before.header.unwrap().revision);
    assert!(!restored.kvs.is_empty() && restored.kvs == before.kvs);
}
