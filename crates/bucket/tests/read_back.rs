//! The monthly allowance of the periodic bucket check.

use crate::support::*;
use netsy_bucket::verify::{ScrubBudget, Verdict, Verifier};
use netsy_objects::layout;
use std::time::Duration;

const RATIONED: ScrubBudget =
    ScrubBudget { objects: 32, bytes: 4 << 20, time: Duration::from_secs(60), is_rationed: true };

#[tokio::test(start_paused = true)]
async fn checks_stop_reading_at_their_allowance_but_keep_reporting_damage() {
    let mut writer = Writer::new(&MemBucket::new());
    writer.append(50).await;
    let mut verifier = Verifier::default();
    let mut check = async || verifier.check(&writer.log, writer.at, RATIONED).await;

    let key = layout::chunk(writer.at.seq);
    let mut damaged = writer.bucket.bytes(&key).to_vec();
    let mut read = 0;
    while matches!(check().await, Verdict::Intact { fully_read: true }) {
        read += damaged.len();
        assert!(read < 1 << 20, "the checks are not rationed");
    }

    let middle = damaged.len() / 2;
    damaged[middle] ^= 1;
    writer.bucket.objects.lock().unwrap().get_mut(&key).unwrap().0 = damaged.into();
    assert!(matches!(check().await, Verdict::Intact { fully_read: false }));
    tokio::time::sleep(Duration::from_secs(60)).await;
    for _ in 0..200 {
        assert!(matches!(check().await, Verdict::Damaged(_)));
    }
}
