//! Objects that are intact in the bucket but corrupted in transit are read again.

use crate::support;
use netsy_bucket::encryption::KeyedBucket;

use crate::fake::{config, start};
use futures::StreamExt;
use netsy_api::ids::ChunkSeq;
use netsy_bucket::log::{Created, ObjectLog};
use netsy_fakestore::{Calls, Dialect, FakeStore, Fault, FaultHandle, FaultKind, Op};
use netsy_objects::{layout, open};
use support::{CLUSTER, MemBucket, Writer};

/// Corrupts the next read of `key`.
fn damage(fake: &FakeStore, key: &str) -> FaultHandle {
    fake.inject(Fault::new(Calls::new(Op::Get, key), FaultKind::FlipBody(70)).once())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_chunk_corrupted_in_transit_is_read_again() {
    for dialect in [Dialect::S3, Dialect::Gcs] {
        let (fake, buckets) = start(dialect).await;
        let log = ObjectLog::new(KeyedBucket::without_keys(buckets.data), CLUSTER);
        let mut writer = Writer::new(&MemBucket::new());
        for count in [3, 5, 1] {
            let entries = writer.make(count);
            let chunk = writer.next(entries);
            assert!(matches!(log.create(&chunk).await.unwrap(), Created::Landed));
        }
        let hits: Vec<FaultHandle> = (1..=3).map(|seq| damage(&fake, &layout::chunk(ChunkSeq(seq)))).collect();
        let plan = log.list(ChunkSeq(0)).await.unwrap().plan(ChunkSeq(0), &Default::default()).unwrap();
        let pieces: Vec<_> = log.read(plan).collect().await;
        let entries: Vec<usize> = pieces.into_iter().map(|piece| piece.unwrap().entries.len()).collect();
        assert_eq!(entries, [3, 5, 1]);
        assert!(hits.iter().all(|hit| hit.hits() == 1));

        damage(&fake, &layout::chunk(ChunkSeq(2)));
        assert_eq!(log.read_chunk(ChunkSeq(2)).await.unwrap().unwrap().entries.len(), 5);
        // A second corrupt read counts as damage.
        let twice = Fault::new(Calls::new(Op::Get, &layout::chunk(ChunkSeq(2))), FaultKind::FlipBody(70)).times(2);
        fake.inject(twice);
        assert!(log.read_chunk(ChunkSeq(2)).await.is_err());
    }
}

/// The response to a create is lost, and the read that resolves it is corrupted.
#[tokio::test(flavor = "multi_thread")]
async fn a_corrupt_read_does_not_change_the_outcome_of_a_create() {
    for dialect in [Dialect::S3, Dialect::Gcs] {
        let (fake, buckets) = start(dialect).await;
        let log = ObjectLog::new(KeyedBucket::without_keys(buckets.data), CLUSTER);
        let mut writer = Writer::new(&MemBucket::new());
        let entries = writer.make(4);
        let chunk = writer.next(entries);
        let key = layout::chunk(ChunkSeq(1));
        fake.inject(Fault::new(Calls::new(Op::Put, &key), FaultKind::CloseAfter).once());
        let hit = damage(&fake, &key);
        assert!(matches!(log.create(&chunk).await.unwrap(), Created::Landed));
        assert_eq!(hit.hits(), 1);
        // Another writer's chunk is also recognized despite a corrupt read.
        let other = ObjectLog::new(KeyedBucket::without_keys(open(&config(&fake)).await.unwrap().data), CLUSTER);
        let mut second = Writer::new(&MemBucket::new());
        second.session = netsy_api::ids::Session(77);
        let entries = second.make(4);
        let late = second.next(entries);
        damage(&fake, &key);
        assert!(matches!(other.create(&late).await.unwrap(), Created::Taken(_)));
    }
}

/// Any page may be an error body with status 200, which must not be read as an empty page.
#[tokio::test(flavor = "multi_thread")]
async fn a_listing_page_with_an_error_body_is_retried() {
    for dialect in [Dialect::S3, Dialect::Gcs] {
        let (fake, buckets) = start(dialect).await;
        fake.set_page_size(2);
        let expected: Vec<String> = (1..=5).map(|seq| layout::chunk(ChunkSeq(seq))).collect();
        for key in &expected {
            fake.put_object(key, "x");
        }
        for page in 0..3 {
            let fault = Fault::new(Calls::new(Op::List, layout::LOG), FaultKind::ErrorInside).skip(page).once();
            let hit = fake.inject(fault);
            let listed = buckets.data.list(layout::LOG, None, usize::MAX).await.unwrap();
            let listed: Vec<String> = listed.into_iter().map(|object| object.key).collect();
            assert_eq!((listed, hit.hits()), (expected.clone(), 1), "{dialect:?}, page {page}");
        }
    }
}
