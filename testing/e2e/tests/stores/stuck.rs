//! Chunk uploads that get no response.

use crate::stores::setup::{Setting, server};
use netsy_e2e::netsy_only;
use netsy_e2e::ops::put;
use netsy_fakestore::{Calls, Dialect, FakeStore, Fault, FaultKind, Op};
use std::time::Duration;

const SETTING: Setting = Setting { prefix: "stuck", quorum: 0, snapshot_records: 1_000 };
const STALL: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread")]
async fn stuck_or_slow_uploads_fail_no_write() {
    netsy_only!();
    let store = FakeStore::start(Dialect::S3).await.expect("the fake starts");
    let mut server = server(Dialect::S3, &store.endpoint(), SETTING);
    server.start_again().await;
    let client = server.client().await;
    let first = client.put("k", "v").await;
    // Two store timeouts in a row would exceed the request timeout.
    for (kind, times) in [
        (FaultKind::StallBefore(STALL), 2),
        (FaultKind::StallAfter(STALL), 1),
        (FaultKind::Delay(Duration::from_secs(3)), 9),
    ] {
        let fault = store.inject(Fault::new(Calls::new(Op::Put, "stuck/log/*"), kind.clone()).times(times));
        client.try_put(put("k", "v")).await.unwrap_or_else(|e| panic!("{kind:?}: {e}"));
        assert!(fault.hits() > 0);
        store.clear_faults();
    }
    server.kill();
    server.wipe_local_database();
    server.start_again().await;
    assert_eq!(server.client().await.revision().await, first + 3);
}
