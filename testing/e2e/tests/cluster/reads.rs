//! Serializable reads at a revision that the node has not applied.

use netsy_api::etcdserverpb as pb;
use netsy_e2e::nodes::Nodes;
use netsy_e2e::{Client, netsy_only, ops};
use std::time::Duration;
use tonic::Status;

const FUTURE: &str = "etcdserver: mvcc: required revision is a future revision";
const TIMEOUT: Duration = Duration::from_secs(60);

/// Reads `key` by Range, RangeStream and Txn, each with and without a range end. Returns the errors.
async fn errors_at(client: &Client, revision: i64) -> Vec<String> {
    let read = async |range: pb::RangeRequest| {
        let range = pb::RangeRequest { revision, serializable: true, ..range };
        let stream = async {
            client.kv().range_stream(range.clone()).await?.into_inner().message().await?;
            Ok::<(), Status>(())
        };
        let txn = client.txn(ops::txn(vec![], vec![ops::op(range.clone())], vec![]));
        let (range, stream, txn) = tokio::join!(client.range(range.clone()), stream, txn);
        [range.err(), stream.err(), txn.err()]
    };
    let reads = futures::future::join_all([ops::get("key"), ops::prefix("key")].map(read));
    let errors = tokio::time::timeout(TIMEOUT, reads).await.expect("responses in time");
    errors.into_iter().flatten().flatten().map(|status| status.message().to_owned()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_read_waits_for_a_committed_revision_but_not_for_a_future_one() {
    netsy_only!();
    let mut nodes = Nodes::new(3, "");
    nodes.hold("revision-wait");
    nodes.start().await;
    nodes.await_voters(3).await;
    let primary = nodes.primary().await;
    let lagging = primary % 3 + 1;
    let writer = nodes.node(primary).client().await;
    let reader = nodes.node(lagging).client().await;

    // The requests wait in the replica's socket, which it reads long before it has applied the writes.
    nodes.node(lagging).signal(libc::SIGSTOP);
    for _ in 0..8 {
        writer.put("filler", vec![0; 1 << 20]).await;
    }
    let revision = writer.put("key", "value").await;
    let resume = async {
        tokio::time::sleep(Duration::from_millis(30)).await;
        nodes.node(lagging).signal(libc::SIGCONT);
    };
    assert_eq!(tokio::join!(errors_at(&reader, revision), resume).0, [""; 0]);

    // The wait has no time limit here, so only the Primary's confirmation can end it.
    for client in [&reader, &writer] {
        assert_eq!(errors_at(client, revision + 1).await, [FUTURE; 6]);
    }

    // Without a Primary, the time limit ends it.
    nodes.release("revision-wait");
    for number in (1..=3).filter(|number| *number != lagging) {
        nodes.node(number).kill();
    }
    assert_eq!(errors_at(&reader, revision + 1).await, [FUTURE; 6]);
}
