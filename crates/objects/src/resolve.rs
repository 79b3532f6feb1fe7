//! Conditional writes with a resolved outcome: after anything but success, reading the object decides (R3).
//!
//! A lost response, a timeout, a closed connection or a 5xx does not show whether a write was applied, and "already
//! exists" may refer to the writer's own earlier attempt. Every body carries its writer's token (term, session, nonce),
//! so reading the object reveals who wrote it.

use crate::layout;
use netsy_mutants::{Mutant, is_mutant};
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::time::Instant;

use crate::bucket::{
    Bucket, BucketError, CreateOutcome, ErrorKind, LARGE_WRITE_BYTES, Object, Result, RetryPolicy, SwapOutcome, Version,
};
use crate::provider::{is_throttled, timeout_for};

/// How long a small write may go without a response before a copy is sent on another connection.
const HEDGE_DELAY: Duration = Duration::from_secs(2);
/// Copies besides the original. Both start well within a client request's timeout.
const HEDGES_MAX: u32 = 2;
/// Copies of larger objects would compete for bandwidth.
const HEDGED_BYTES_MAX: usize = 2 << 20;
/// GCS and R2 accept one write a second per object. For this long, a 429 is retried without back-off.
pub(crate) const THROTTLE_WINDOW: Duration = Duration::from_millis(1_200);
const THROTTLE_PAUSE: Duration = Duration::from_millis(100);

/// Refusals of a swap from the current version before that is an error. A store may refuse one because of a concurrent
/// write that is not visible yet, or that then fails.
const FALSE_CONFLICTS_MAX: u32 = 6;

const FALSE_CONFLICT: &str = "the store refuses a compare-and-swap (If-Match) although the object's version has not \
                              changed: restart this process, so that the start-up check tests the store and its ETag \
                              format. See docs/object-stores.md";

#[derive(Clone, Copy, PartialEq, Eq)]
enum Mode {
    Plain,
    Hedged,
    /// Every refusal counts as a conflict, for the probe to judge.
    Probing,
}

/// The resolved outcome of a conditional write.
#[derive(Debug, Clone)]
pub enum Resolved {
    /// The caller's bytes are stored.
    Mine(Version),
    /// Another writer's bytes are stored.
    Theirs(Theirs),
    /// The store reported a conflict, but the object does not exist: it was garbage-collected. A writer of chunks must
    /// list the log again (R3).
    Missing,
}

#[derive(Debug, Clone)]
pub struct Theirs {
    pub object: Object,
    /// One of our attempts had an unknown outcome. Our swap may have preceded the write that was found, and our write
    /// may still be applied if the key becomes free.
    pub ours_unclear: bool,
}

/// Creates an object, resolving lost responses by reading it back.
///
/// `is_mine` receives the body of a conflicting object, and returns whether it came from this write.
///
/// # Errors
/// `Refused` is returned immediately. After [`RetryPolicy::max_age`], the error is `Unavailable` if nothing was written
/// for certain, and otherwise `Unclear`. The bytes may then still be applied, so the caller must retry this key with
/// the same bytes and no others.
pub async fn create_resolved(
    bucket: &dyn Bucket,
    key: &str,
    bytes: Bytes,
    is_mine: &(dyn Fn(&[u8]) -> bool + Send + Sync),
) -> Result<Resolved> {
    swap_resolved(bucket, key, None, bytes, is_mine).await
}

/// Replaces an object if it is at the version `expected` (`None` for absent). See [`create_resolved`].
///
/// A store that keeps refusing the swap although the object is still at `expected` gives `Refused`. No other writer has
/// won, so a caller that read the object and tried again would never finish.
pub async fn swap_resolved(
    bucket: &dyn Bucket,
    key: &str,
    expected: Option<&Version>,
    bytes: Bytes,
    is_mine: &(dyn Fn(&[u8]) -> bool + Send + Sync),
) -> Result<Resolved> {
    resolve(bucket, key, expected, bytes, is_mine, Mode::Plain).await
}

/// [`swap_resolved`] that reports the first refusal as [`Resolved::Theirs`], even if the version has not changed.
pub(crate) async fn swap_probing(
    bucket: &dyn Bucket,
    key: &str,
    expected: &Version,
    bytes: Bytes,
    is_mine: &(dyn Fn(&[u8]) -> bool + Send + Sync),
) -> Result<Resolved> {
    resolve(bucket, key, Some(expected), bytes, is_mine, Mode::Probing).await
}

/// [`create_resolved`] for writes that clients wait for: a stuck request is hedged instead of left to time out.
pub async fn create_hedged(
    bucket: &dyn Bucket,
    key: &str,
    bytes: Bytes,
    is_mine: &(dyn Fn(&[u8]) -> bool + Send + Sync),
) -> Result<Resolved> {
    // Only remote stores are probed. A second write does not help a slow local disk.
    let hedge = bucket.needs_probe() && bytes.len() <= HEDGED_BYTES_MAX;
    resolve(bucket, key, None, bytes, is_mine, if hedge { Mode::Hedged } else { Mode::Plain }).await
}

/// Creates the object, or swaps it if `expected` is set, and retries within the retry policy to learn who won. Once any
/// attempt may have been applied, every error is returned as `Unclear`, even a refusal.
async fn resolve(
    bucket: &dyn Bucket,
    key: &str,
    expected: Option<&Version>,
    bytes: Bytes,
    is_mine: &(dyn Fn(&[u8]) -> bool + Send + Sync),
    mode: Mode,
) -> Result<Resolved> {
    let started = Instant::now();
    // One budget for all tries, so that a congested link is eventually left to a single request.
    let mut hedges_left = if mode == Mode::Hedged { HEDGES_MAX } else { 0 };
    let mut backoff = Backoff::new(bucket.retry_policy());
    let mut may_be_applied = false;
    let mut false_conflicts = 0;
    let is_unchanged = |stored: &Object| Some(&stored.version) == expected && !is_mine(&stored.bytes);

    loop {
        let hedges_before = hedges_left;
        let written = write_hedged(bucket, key, expected, &bytes, &mut hedges_left).await;
        // Of several copies, any may have been applied.
        may_be_applied |= hedges_left < hedges_before;
        // On a slow link, the first attempt alone can outlast the time for retries.
        if backoff.count == 1 && bytes.len() as u64 >= LARGE_WRITE_BYTES {
            backoff = Backoff::new(bucket.retry_policy());
        }

        let error = match written {
            Ok(SwapOutcome::Swapped(version)) => return Ok(Resolved::Mine(version)),
            // Read the object to find out who wrote it.
            Ok(SwapOutcome::Conflict) => match bucket.get(key).await {
                Ok(Some(stored)) if mode != Mode::Probing && is_unchanged(&stored) => {
                    false_conflicts += 1;
                    let persists = false_conflicts >= FALSE_CONFLICTS_MAX;
                    let kind = if persists { ErrorKind::Refused } else { ErrorKind::Unavailable };
                    BucketError::new(kind, "swap", key, FALSE_CONFLICT)
                }
                Ok(stored) => return Ok(classify(stored, may_be_applied, is_mine)),
                Err(e) => e,
            },
            Err(e) if e.kind == ErrorKind::Unclear => {
                may_be_applied = true;
                match bucket.get(key).await {
                    // Unchanged so far: retry with the same bytes.
                    Ok(None) if expected.is_none() => e,
                    Ok(Some(stored)) if is_unchanged(&stored) => e,
                    Ok(stored) => return Ok(classify(stored, may_be_applied, is_mine)),
                    Err(e) => e,
                }
            }
            Err(e) => e,
        };

        if error.kind == ErrorKind::Refused {
            return Err(with_unknown_outcome(error, may_be_applied));
        }

        tracing::debug!(key, error = %error.reason, tries = backoff.count, "conditional write not resolved yet");
        if is_throttled(&error) && started.elapsed() < THROTTLE_WINDOW {
            backoff.pause = THROTTLE_PAUSE;
        }
        if !backoff.pause().await {
            return Err(with_unknown_outcome(error, may_be_applied));
        }
        // Only counts the retry, for metrics.
        bucket.repeats(key);
    }
}

/// Returns the first definite outcome, or the last error. Earlier requests keep running, so a store that is merely slow
/// loses no time. All copies have the same bytes and condition, like the retries of R3.
async fn write_hedged(
    bucket: &dyn Bucket,
    key: &str,
    expected: Option<&Version>,
    bytes: &Bytes,
    hedges_left: &mut u32,
) -> Result<SwapOutcome> {
    let write = || write_once(bucket, key, expected, bytes.clone());
    let mut in_flight = FuturesUnordered::from_iter([write()]);
    loop {
        tokio::select! {
            biased;
            written = in_flight.select_next_some() => {
                if written.is_ok() || in_flight.is_empty() {
                    return written;
                }
            }
            () = until_overdue(bucket, bytes.len() as u64), if *hedges_left > 0 => {
                *hedges_left -= 1;
                bucket.repeats(key);
                in_flight.push(write());
            }
        }
    }
}

/// Waits until a slow link no longer explains that a write of `bytes` has no response. A copy would only slow that link down.
async fn until_overdue(bucket: &dyn Bucket, bytes: u64) {
    let began = Instant::now();
    let mut delay = timeout_for(HEDGE_DELAY, bytes);
    loop {
        tokio::time::sleep_until(began + delay).await;
        let explained = HEDGE_DELAY + bucket.transfer_time(bytes);
        if explained <= delay {
            return;
        }
        delay = explained;
    }
}

/// Swaps the object, or creates it if no version is `expected`.
async fn write_once(bucket: &dyn Bucket, key: &str, expected: Option<&Version>, bytes: Bytes) -> Result<SwapOutcome> {
    let blind = may_overwrite(key, expected.is_some());
    let current = if blind { bucket.get(key).await?.map(|found| found.version) } else { None };
    let expected = current.as_ref().or(expected);
    if expected.is_some() {
        return bucket.swap(key, expected, bytes).await;
    }
    Ok(match bucket.create(key, bytes).await? {
        CreateOutcome::Created(version) => SwapOutcome::Swapped(version),
        CreateOutcome::Exists => SwapOutcome::Conflict,
    })
}

fn classify(found: Option<Object>, ours_unclear: bool, is_mine: &(dyn Fn(&[u8]) -> bool + Send + Sync)) -> Resolved {
    match found {
        None => Resolved::Missing,
        Some(object) if is_mine(&object.bytes) => Resolved::Mine(object.version),
        Some(object) => Resolved::Theirs(Theirs { object, ours_unclear }),
    }
}

/// Keeps a later attempt's error from hiding that an earlier attempt may have been applied.
fn with_unknown_outcome(mut error: BucketError, unclear: bool) -> BucketError {
    if unclear && error.kind != ErrorKind::Unclear {
        error.reason = format!("{} (an earlier attempt got no response and may have succeeded)", error.reason);
        error.kind = ErrorKind::Unclear;
    }
    error
}

/// R1, R3, R6: no write replaces a version that its caller has not read, whether it is a swap or a creation.
fn may_overwrite(key: &str, is_swap: bool) -> bool {
    if is_mutant(if is_swap { Mutant::BlindManifestWrite } else { Mutant::BlindFirstManifest }) {
        return key == layout::CLUSTER;
    }
    if is_mutant(Mutant::OverwriteChunks) {
        return key.starts_with(layout::LOG);
    }
    false
}

/// Exponential backoff with jitter and an overall deadline.
pub(crate) struct Backoff {
    policy: RetryPolicy,
    deadline: Instant,
    pause: Duration,
    pub(crate) count: u32,
}

impl Backoff {
    pub(crate) fn new(policy: RetryPolicy) -> Self {
        Backoff { policy, deadline: Instant::now() + policy.max_age, pause: policy.pause_min, count: 1 }
    }

    /// Sleeps before the next attempt. Returns false if the deadline allows no further one.
    pub(crate) async fn pause(&mut self) -> bool {
        // Use 50 to 100 % of the nominal backoff, so that nodes that were throttled together do not retry together.
        let jittered = self.pause.mul_f64(0.5 + 0.5 * netsy_runtime::jitter());
        self.pause = (self.pause * 2).min(self.policy.pause_max);
        self.count += 1;
        if Instant::now() + jittered >= self.deadline {
            return false;
        }
        tokio::time::sleep(jittered).await;
        true
    }
}
