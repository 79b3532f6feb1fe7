//! Compares this node's state digest with other sources, and decides who is wrong when they differ.
//!
//! A routine comparison queries one node. After a mismatch, it queries all nodes and the bucket. Each node judges only
//! itself.

use super::bucket_digest::BucketDigest;
use super::last_scan::AGE_MAX;
use super::pace::pause_after;
use crate::error::{LogStopped, TaskError};
use crate::integrity::Integrity;
use netsy_localdb::DigestPoint;
use netsy_runtime::hold;
use std::future::Future;
use std::time::Duration;

/// The interval starts short, because the database may have changed while the node was down, and then doubles.
const INTERVAL_MIN: Duration = Duration::from_secs(2);
const _: () = assert!(AGE_MAX.as_nanos() <= INTERVAL_MIN.as_nanos());
const INTERVAL_MAX: Duration = Duration::from_secs(60);
/// Until a comparison confirms the digest, the next one comes this soon, however large the database is.
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(600);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// Every source that responded agrees.
    Confirmed,
    /// Most sources agree. Another node or the bucket is wrong.
    ConfirmedByMajority,
    /// No other source responded.
    Unconfirmed,
    /// Sources disagree, and a rebuild of this node is not known to help.
    Undecided,
    /// This node is wrong.
    Damaged,
}

impl Integrity {
    /// Compares periodically. Calls `repair` on the Primary if the bucket may be the source that is wrong.
    pub(crate) async fn compare<F: Future<Output = ()>>(&self, repair: impl Fn() -> F) {
        let mut interval = INTERVAL_MIN;
        let mut pause = interval;
        loop {
            hold::round("digest-comparison", tokio::time::sleep(pause)).await;
            if !self.driver.role().has_leader() {
                pause = interval;
                continue;
            }
            interval = (interval * 2).min(INTERVAL_MAX);
            // Without a connected peer, a round runs only for an open mismatch or an unconfirmed migrated database.
            let has_source = self.peers.any_connected() || self.needs_every_source(None).await.unwrap_or(false);
            let outcome = if has_source {
                self.round().await
            } else {
                Err(TaskError::Missing("no other node is connected".to_owned()))
            };

            // A comparison scans the whole database, so a larger database is compared less often.
            let after_scan = pause_after(self.local.readers.row_count(), self.local.readers.footprint());
            let pause_for_size = match outcome {
                Ok(Verdict::Confirmed | Verdict::ConfirmedByMajority) => after_scan,
                _ if !has_source => Duration::ZERO,
                _ => after_scan.min(RETRY_PAUSE_MAX),
            };
            pause = interval.max(pause_for_size);

            match outcome {
                // If the bucket is the wrong one, a node that rebuilds from it would be wrong again.
                Ok(Verdict::ConfirmedByMajority) if self.driver.role().is_primary() => repair().await,
                Ok(_) => {}
                Err(reason) => {
                    self.results.status.lock().digests_skipped += 1;
                    tracing::debug!(%reason, "state digests were not compared");
                }
            }
        }
    }

    async fn round(&self) -> Result<Verdict, TaskError> {
        let point = {
            let store = self.state.store.read();
            DigestPoint {
                index: store.visible_index(),
                revision: store.visible_revision(),
                compact_revision: store.compact_revision(),
            }
        };
        let (own, first) = tokio::join!(self.local_digest(point), self.any_remote_digest(point));
        let own = own.ok_or_else(|| TaskError::Missing("the local digest is unavailable".to_owned()))?;
        self.compare_with_witnesses(point, own, first).await
    }

    /// Judges `own`, given the `first` digest from another node, and acts on the verdict. An error is transient.
    pub(super) async fn compare_with_witnesses(
        &self,
        point: DigestPoint,
        own: u64,
        first: Option<u64>,
    ) -> Result<Verdict, TaskError> {
        let (verdict, digests) = if first.is_some_and(|first| first != own) || self.needs_every_source(first).await? {
            self.query_every_source(point, own, first).await?
        } else {
            (if first.is_some() { Verdict::Confirmed } else { Verdict::Unconfirmed }, String::new())
        };
        self.record(verdict, digests);
        if matches!(verdict, Verdict::Confirmed | Verdict::ConfirmedByMajority) {
            self.log_thread.with(|db| db.confirm_migration()).await??;
        }
        Ok(verdict)
    }

    /// Whether a mismatch is open, or only the bucket can confirm a migrated database.
    async fn needs_every_source(&self, first: Option<u64>) -> Result<bool, LogStopped> {
        if self.results.status.lock().mismatch.is_some() {
            return Ok(true);
        }
        Ok(first.is_none() && self.log_thread.with(|db| db.is_migration_unconfirmed()).await?)
    }

    /// Also returns the digests as text.
    async fn query_every_source(
        &self,
        point: DigestPoint,
        own: u64,
        first: Option<u64>,
    ) -> Result<(Verdict, String), TaskError> {
        let witnesses = self.witnesses();
        let requests = futures::future::join_all(witnesses.iter().map(|witness| self.remote_digest(witness, point)));
        let (responses, bucket) = tokio::join!(requests, self.bucket_digest(point));
        let mut named: Vec<_> = witnesses.iter().zip(responses).filter_map(|(id, d)| Some((id.as_str(), d?))).collect();
        if named.is_empty() {
            // It has compacted past the point since its first response.
            named.extend(first.map(|first| ("another node", first)));
        }
        let nodes: Vec<_> = named.iter().map(|(_, digest)| *digest).collect();
        let bucket = if nodes.is_empty() { bucket? } else { bucket.unwrap_or(None) };
        named.extend(bucket.map(|bucket| ("the bucket", bucket.digest)));
        let others: String = named.iter().map(|(name, digest)| format!(", {name} has {digest:016x}")).collect();
        let digests = format!("at revision {} this node has {own:016x}{others}", point.revision);
        Ok((verdict(own, &nodes, bucket), digests))
    }

    /// Records a comparison's verdict. `Damaged` means that this node is wrong, and permanently marks its database as
    /// damaged. `Unconfirmed` means that no other source responded.
    fn record(&self, verdict: Verdict, digests: String) {
        if !matches!(verdict, Verdict::Confirmed | Verdict::Unconfirmed) {
            tracing::error!(event = "digest_mismatch", ?verdict, %digests, "state digests differ");
        }
        if verdict == Verdict::Damaged {
            self.local.readers.report_damage(&format!("its state digest is wrong: {digests}"));
        }

        let has_peers = self.peers.any_connected();
        let mut status = self.results.status.lock();
        match verdict {
            Verdict::Unconfirmed => {
                status.digests_skipped += 1;
                // The last node beside a damaged bucket must be able to repair it.
                if status.mismatch.is_some() && !has_peers && self.local.readers.damage().is_none() {
                    status.mismatch = None;
                }
            }
            Verdict::Confirmed | Verdict::ConfirmedByMajority => {
                status.digests_matched += 1;
                status.mismatch = None;
            }
            Verdict::Undecided | Verdict::Damaged => {
                status.digests_mismatched += 1;
                status.mismatch = Some(digests);
            }
        }
    }
}

fn verdict(own: u64, nodes: &[u64], bucket: Option<BucketDigest>) -> Verdict {
    let sources = || nodes.iter().copied().chain(bucket.map(|bucket| bucket.digest));
    let bucket_votes = |digest| bucket.is_some_and(|bucket| bucket.digest == digest && bucket.trusted);
    let votes = |digest| nodes.iter().filter(|node| **node == digest).count() + usize::from(bucket_votes(digest));
    let agreeing = 1 + votes(own);
    match sources().filter(|source| *source != own).map(votes).max() {
        None if sources().next().is_none() => Verdict::Unconfirmed,
        None => Verdict::Confirmed,
        Some(rival) if agreeing > rival.max(1) => Verdict::ConfirmedByMajority,
        // A rebuild would load the same state again.
        Some(_) if bucket.is_some_and(|bucket| bucket.digest == own) => Verdict::Undecided,
        // With no other node to query, a trusted bucket outweighs this disk.
        Some(rival) if rival > agreeing || (nodes.is_empty() && rival > 0) => Verdict::Damaged,
        Some(_) => Verdict::Undecided,
    }
}

#[cfg(test)]
mod tests {
    use super::Verdict::*;
    use super::*;

    #[test]
    fn a_node_rebuilds_only_when_outvoted_and_a_rebuild_can_help() {
        let trusted = |digest| Some(BucketDigest { digest, trusted: true });
        let unverified = |digest| Some(BucketDigest { digest, trusted: false });
        for (nodes, bucket, expected) in [
            (&[][..], None, Unconfirmed),
            (&[], unverified(1), Confirmed),
            (&[], trusted(2), Damaged),
            (&[], unverified(2), Undecided),
            (&[1, 1], trusted(1), Confirmed),
            (&[1, 2], None, ConfirmedByMajority),
            (&[1, 2], unverified(2), ConfirmedByMajority),
            (&[1, 1], trusted(2), ConfirmedByMajority),
            (&[2], trusted(1), ConfirmedByMajority),
            (&[2], trusted(2), Damaged),
            (&[2], unverified(2), Undecided),
            (&[2], None, Undecided),
            (&[2, 2], None, Damaged),
            (&[2, 2, 2, 2], trusted(1), Undecided),
            (&[2, 3], None, Undecided),
        ] {
            assert_eq!(verdict(1, nodes, bucket), expected, "{nodes:?}, {bucket:?}");
        }
    }
}
