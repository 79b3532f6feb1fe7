//! A process's requests to the bucket: delayed, lost, left without a response, or applied long after they timed out.

use super::process::Process;
use super::store::Store;
use crate::mistakes::Mistake;
use crate::world::{World, sleep};
use async_trait::async_trait;
use bytes::Bytes;
use futures::StreamExt;
use netsy_objects::bucket::Tagged;
use netsy_objects::{
    Bucket, BucketError, Buckets, CreateOutcome, Download, Listed, Object, Result, RetryPolicy, SwapOutcome, Version,
    layout,
};
use std::fmt;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;

/// Milliseconds after which a request without a response fails.
const TIMEOUT_MS: (u64, u64) = (500, 3_000);
/// Like a cloud provider's client, this one retries reads for a while.
const READ_RETRY_MS: u64 = 3_000;
/// The longest that a write takes effect after its timeout.
const LATE_MS_MAX: u64 = 20_000;

pub(crate) fn buckets(process: &Arc<Process>) -> Buckets {
    let client = |seconds| -> Arc<dyn Bucket> {
        Arc::new(Client { process: process.clone(), retry_age_max: Duration::from_secs(seconds) })
    };
    Buckets::counted(client(30), client(10), Arc::default())
}

/// The URL of the bucket at `location`.
pub(crate) fn url(location: usize) -> String {
    if location == 0 { "sim://bucket".to_owned() } else { format!("sim://bucket-{location}") }
}

#[derive(Clone)]
struct Client {
    process: Arc<Process>,
    retry_age_max: Duration,
}

impl Client {
    async fn read<T: Send>(&self, op: &'static str, key: &str, read: impl Fn(&Store) -> T + Send) -> Result<T> {
        let world = &self.process.world;
        world.journal.count(if op == "list" { "bucket LIST" } else { "bucket GET" });
        self.check_accepted(op, key, false).await?;
        let deadline = world.now() + READ_RETRY_MS;
        while world.now() < deadline {
            let weather = world.weather();
            if self.is_cut() || world.chance(weather.store_lost + weather.store_unanswered) {
                sleep(world.between(if world.chance(500) { TIMEOUT_MS } else { (50, 200) })).await;
                continue;
            }
            sleep(self.one_way()).await;
            let found = world.with_store(self.location(), |store| read(store));
            self.respond(key).await;
            return Ok(found);
        }
        Err(BucketError::unavailable(op, key, "no response"))
    }

    /// The write takes effect in a task of its own, so neither a cancellation nor a crash stops it.
    async fn write<T: Send + 'static>(
        &self,
        op: &'static str,
        key: &str,
        apply: impl FnOnce(&mut Store, &World, &str) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let (world, weather) = (&self.process.world, self.process.world.weather());
        world.journal.count(if op == "delete" { "bucket DELETE" } else { "bucket PUT" });
        self.process.state.lock().has_written = true;
        self.process.state.lock().has_registered |= key.starts_with(layout::NODES);
        self.check_accepted(op, key, true).await?;
        if self.is_cut() && world.chance(500) {
            sleep(5).await;
            return Err(BucketError::unavailable(op, key, "connection refused"));
        }
        let (timeout, is_late) = (world.between(TIMEOUT_MS), world.chance(weather.store_late));
        let (sender, applied) = oneshot::channel();
        let is_lost = self.is_cut() || world.chance(weather.store_lost);
        if !is_lost {
            let delay = if is_late { timeout + world.between((1, LATE_MS_MAX)) } else { self.one_way() };
            let (key, location) = (key.to_owned(), self.location());
            // Without a delegation, a chunk may hold uncommitted entries, and only a successor's seal keeps it out (R4).
            let needs_seal = is_late && self.process.node().is_some_and(|node| !node.elects_without_bucket());
            let losses = world.journal.counted("objects lost");
            world.spawn(|world| async move {
                sleep(delay).await;
                if needs_seal && world.journal.counted("objects lost") > losses {
                    return;
                }
                let result = world.with_store(location, |store| apply(store, &world, &key));
                if sender.send(result).is_err() {
                    world.journal.count(if is_late { "late write" } else { "write without a response" });
                }
            });
        }
        if is_lost || is_late || world.chance(weather.store_unanswered) {
            drop(applied);
            sleep(timeout).await;
            return Err(BucketError::outcome_unknown(op, key, "no response"));
        }
        let result = applied.await.map_err(|_| BucketError::outcome_unknown(op, key, "the run has ended"))?;
        self.respond(key).await;
        result
    }

    async fn check_accepted(&self, op: &'static str, key: &str, is_write: bool) -> Result<()> {
        let (until, reads) = self.process.world.machine(self.process.machine).faults.store_refuses;
        if until <= self.process.world.now() || !(is_write || reads) {
            return Ok(());
        }
        self.process.state.lock().was_refused = true;
        sleep(self.one_way()).await;
        Err(BucketError::refused(op, key, "status code: 403"))
    }

    fn uses_other_store(&self) -> bool {
        self.process.state.lock().mistake.is_some_and(Mistake::uses_other_store)
    }

    /// `None` for a mistyped URL.
    fn location(&self) -> Option<usize> {
        let location = self.process.state.lock().location;
        (!self.uses_other_store()).then_some(location)
    }

    fn is_cut(&self) -> bool {
        let world = &self.process.world;
        let is_dead = self.location().is_some_and(|location| world.locations.lock().dead.contains(&location));
        is_dead || world.machine(self.process.machine).faults.store_cut > world.now()
    }

    fn one_way(&self) -> u64 {
        self.process.world.between(self.process.world.weather().store_ms) / 2 + 1
    }

    async fn respond(&self, key: &str) {
        let world = &self.process.world;
        let held_until = {
            let faults = &mut world.machine(self.process.machine).faults;
            let (until, by) = faults.late_responses;
            if world.now() < until && layout::parse_chunk(key).is_some() {
                (faults.late_responses, faults.late_chunk) = ((0, 0), (key.to_owned(), world.now() + by));
            }
            let slow_until = if world.now() < faults.store_slow.0 { world.now() + faults.store_slow.1 } else { 0 };
            slow_until.max(if faults.late_chunk.0 == key { faults.late_chunk.1 } else { 0 })
        };
        world.sleep_until(held_until.max(world.now() + self.one_way())).await;
    }

    async fn swap_version(&self, key: &str, expected: Option<Version>, bytes: Bytes) -> Result<Option<Version>> {
        self.write("swap", key, move |store, world, key| store.swap(world, key, expected.as_ref(), bytes)).await
    }
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.describe())
    }
}

#[async_trait]
impl Bucket for Client {
    async fn get(&self, key: &str) -> Result<Option<Object>> {
        self.read("get", key, |store| store.objects.get(key).cloned()).await
    }

    async fn get_range(&self, key: &str, range: Range<u64>) -> Result<Option<Bytes>> {
        let cut =
            |bytes: Bytes| bytes.slice((range.start as usize).min(bytes.len())..(range.end as usize).min(bytes.len()));
        Ok(self.get(key).await?.map(|object| cut(object.bytes)))
    }

    async fn create(&self, key: &str, bytes: Bytes) -> Result<CreateOutcome> {
        Ok(self.swap_version(key, None, bytes).await?.map_or(CreateOutcome::Exists, CreateOutcome::Created))
    }

    async fn swap(&self, key: &str, expected: Option<&Version>, bytes: Bytes) -> Result<SwapOutcome> {
        Ok(self.swap_version(key, expected.cloned(), bytes).await?.map_or(SwapOutcome::Conflict, SwapOutcome::Swapped))
    }

    async fn list(&self, prefix: &str, after: Option<&str>, limit: usize) -> Result<Vec<Listed>> {
        self.read("list", prefix, |store| store.list(prefix, after.unwrap_or_default(), limit)).await
    }

    async fn list_tagged(&self, prefix: &str, after: Option<&str>, limit: usize) -> Result<Vec<Tagged>> {
        self.read("list", prefix, |store| store.list_tagged(prefix, after.unwrap_or_default(), limit)).await
    }

    async fn delete(&self, key: &str) -> Result<()> {
        self.delete_many(&[key.to_owned()]).await
    }

    async fn delete_many(&self, keys: &[String]) -> Result<()> {
        let delete = |key| {
            self.write("delete", key, |store, _, key| {
                store.delete(key);
                Ok(())
            })
        };
        let mut deletes = Vec::new();
        for key in keys {
            deletes.push(delete(key));
        }
        futures::future::join_all(deletes).await.into_iter().collect()
    }

    async fn download(&self, key: &str) -> Result<Option<Download>> {
        Ok(self.get(key).await?.map(|Object { bytes, version }| Download {
            size: bytes.len() as u64,
            version,
            body: futures::stream::iter([Ok(bytes)]).boxed(),
        }))
    }

    fn retry_policy(&self) -> RetryPolicy {
        RetryPolicy { max_age: self.retry_age_max, ..RetryPolicy::default() }
    }

    /// Skips the probe at startup, which rarely passes while requests fail at random. Afterwards this enables hedged writes.
    fn needs_probe(&self) -> bool {
        self.process.node().is_some()
    }

    fn describe(&self) -> String {
        if self.uses_other_store() && self.endpoint().is_empty() {
            return "sim://other".to_owned();
        }
        url(self.process.state.lock().location)
    }

    fn endpoint(&self) -> String {
        if self.process.state.lock().mistake == Some(Mistake::OtherEndpoint) { "http://other" } else { "" }.to_owned()
    }
}
