//! Tracks persistent faults for logging and readiness: object storage calls that were rejected or returned unusable
//! data, and loads of the object log that the local database could not store.
//!
//! The calls are retried, because an operator may fix the cause. A fault is logged when it first occurs, and then once a
//! minute.

use netsy_objects::layout;
use netsy_protocol::command::BucketCall;
use netsy_protocol::event::BucketResult;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::time::Duration;
use tokio::time::Instant;

/// How often a persistent fault is logged again.
const LOG_INTERVAL: Duration = Duration::from_secs(60);
/// A fault expires if the call is not retried for this long. Pauses between retries are shorter.
const FAULT_TTL: Duration = Duration::from_secs(15);

/// The object or prefix that a call accesses, by the name that operators know. Reads and writes are tracked separately,
/// because one may fail without the other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Subject {
    name: &'static str,
    writes: bool,
    /// Whether it is the object log, which every node needs. The others serve elections and leadership confirmation.
    is_object_log: bool,
}

impl Subject {
    pub(crate) fn of(call: &BucketCall) -> Self {
        let (name, writes, is_object_log) = match call {
            BucketCall::ReadManifest => (layout::CLUSTER, false, false),
            BucketCall::SwapManifest { .. } => (layout::CLUSTER, true, false),
            BucketCall::ReadLock => (layout::ELECTOR, false, false),
            BucketCall::SwapLock { .. } => (layout::ELECTOR, true, false),
            BucketCall::ListNodes => (layout::NODES, false, false),
            BucketCall::MarkStopped { .. } | BucketCall::TestWrite => (layout::NODES, true, false),
            BucketCall::LoadLog | BucketCall::CheckSeal { .. } => (layout::LOG, false, true),
            BucketCall::CreateSeal { .. } => (layout::LOG, true, true),
        };
        Self { name, writes, is_object_log }
    }
}

/// The current faults, by subject.
#[derive(Default)]
pub(crate) struct Faults(Mutex<HashMap<Subject, Fault>>);

struct Fault {
    why: String,
    since: Instant,
    logged_at: Instant,
    last: Instant,
    /// A retry is in flight.
    in_flight: bool,
    /// The bucket is healthy, but the local database could not store what was read.
    local: bool,
}

/// What to log.
#[derive(Debug, PartialEq, Eq)]
enum LogAction {
    Nothing,
    /// The fault has lasted this long.
    Failing(Duration),
    Recovered(Duration),
}

impl Faults {
    /// Call this before each object storage call.
    pub(crate) fn begun(&self, subject: Subject) {
        if let Some(fault) = self.0.lock().get_mut(&subject) {
            fault.in_flight = true;
        }
    }

    /// Records a call's result. `local` means that a refusal came from the local database.
    pub(crate) fn ended(&self, subject: Subject, result: &BucketResult, local: bool) {
        let mut faults = self.0.lock();
        let was_local = faults.get(&subject).is_some_and(|fault| fault.local);
        let what = if subject.writes { "writing" } else { "reading" };

        // Log under the lock, so that the lines are in the order of the state changes.
        match record(&mut faults, subject, result, local, Instant::now()) {
            LogAction::Nothing => {}
            LogAction::Failing(duration) => {
                let why = faults.get(&subject).map(|fault| fault.why.as_str()).unwrap_or_default();
                let key = subject.name;
                let seconds = duration.as_secs();
                if local {
                    tracing::warn!(
                        event = "load_not_stored",
                        %why,
                        seconds,
                        "local database: cannot store entries loaded from the object log; retrying"
                    );
                    return;
                }
                tracing::warn!(
                    event = "bucket_call_fails",
                    of = key,
                    %why,
                    seconds,
                    "object storage: {what} is failing; retrying until it succeeds"
                );
            }
            LogAction::Recovered(duration) if was_local => {
                tracing::info!(
                    event = "load_stored",
                    seconds = duration.as_secs(),
                    "local database: storing entries loaded from the object log again"
                );
            }
            LogAction::Recovered(duration) => {
                tracing::info!(
                    event = "bucket_call_well",
                    of = subject.name,
                    seconds = duration.as_secs(),
                    "object storage: {what} has recovered"
                );
            }
        }
    }

    /// The oldest current fault of the object log, or of any subject if `all` is set.
    pub(crate) fn current(&self, all: bool) -> Option<String> {
        current(&self.0.lock(), all, Instant::now())
    }

    /// The oldest current fault of the bucket itself, ignoring those of the local database.
    pub(crate) fn of_bucket(&self) -> Option<String> {
        oldest(&self.0.lock(), |_, fault| !fault.local, Instant::now())
    }

    /// The oldest current fault of the local database in storing what was loaded.
    pub(crate) fn of_local_database(&self) -> Option<String> {
        oldest(&self.0.lock(), |_, fault| fault.local, Instant::now())
    }
}

/// Updates the fault of `subject` with the `result` of a call, and returns what to log. A lasting fault is logged once
/// per `LOG_INTERVAL`.
fn record(
    faults: &mut HashMap<Subject, Fault>,
    subject: Subject,
    result: &BucketResult,
    local: bool,
    now: Instant,
) -> LogAction {
    match result {
        BucketResult::Refused(why) => {
            let earlier = faults.remove(&subject);
            let since = earlier.as_ref().map_or(now, |earlier| earlier.since);
            // A fault of the local database is another event than one of the bucket.
            let logged_at = earlier.filter(|earlier| earlier.local == local).map(|earlier| earlier.logged_at);
            let recent_log = logged_at.filter(|at| now.saturating_duration_since(*at) < LOG_INTERVAL);

            let logged_at = recent_log.unwrap_or(now);
            faults.insert(subject, Fault { why: why.clone(), since, logged_at, last: now, in_flight: false, local });
            if recent_log.is_some() {
                return LogAction::Nothing;
            }
            LogAction::Failing(now.saturating_duration_since(since))
        }
        // Neither result shows whether the fault persists.
        BucketResult::Unknown | BucketResult::Lost => {
            if let Some(fault) = faults.get_mut(&subject) {
                fault.in_flight = false;
            }
            LogAction::Nothing
        }
        _ => match faults.remove(&subject) {
            Some(fault) => LogAction::Recovered(now.saturating_duration_since(fault.since)),
            None => LogAction::Nothing,
        },
    }
}

fn current(faults: &HashMap<Subject, Fault>, all: bool, now: Instant) -> Option<String> {
    oldest(faults, |subject, _| all || subject.is_object_log, now)
}

fn oldest(faults: &HashMap<Subject, Fault>, counts: impl Fn(&Subject, &Fault) -> bool, now: Instant) -> Option<String> {
    let holds = |fault: &Fault| fault.in_flight || now.saturating_duration_since(fault.last) < FAULT_TTL;
    let found = faults.iter().filter(|(subject, fault)| counts(subject, fault) && holds(fault));
    let (_, oldest) = found.min_by_key(|(_, fault)| fault.since)?;
    let of = if oldest.local { "local database" } else { "object storage" };
    Some(format!("{of}: {}", oldest.why))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_persistent_fault_is_logged_once_and_then_once_a_minute() {
        let mut faults = HashMap::new();
        let begun = Instant::now();
        let at = |seconds| begun + Duration::from_secs(seconds);
        let of = Subject::of(&BucketCall::LoadLog);
        let refused = |why: &str| BucketResult::Refused(why.to_owned());
        let record = |faults: &mut _, result, seconds| record(faults, of, &result, false, at(seconds));
        assert_eq!(record(&mut faults, BucketResult::Loaded(None), 0), LogAction::Nothing);
        assert_eq!(record(&mut faults, refused("chunk 7"), 0), LogAction::Failing(Duration::ZERO));
        for second in 1..50 {
            assert_eq!(record(&mut faults, refused("chunk 7"), second), LogAction::Nothing);
        }
        assert_eq!(record(&mut faults, refused("chunk 8"), 50), LogAction::Nothing);
        assert_eq!(current(&faults, false, at(50)).unwrap(), "object storage: chunk 8");
        assert_eq!(record(&mut faults, BucketResult::Unknown, 51), LogAction::Nothing);
        assert_eq!(record(&mut faults, refused("chunk 8"), 60), LogAction::Failing(Duration::from_secs(60)));
        assert_eq!(record(&mut faults, refused("chunk 8"), 110), LogAction::Nothing);
        assert_eq!(
            record(&mut faults, BucketResult::Loaded(None), 111),
            LogAction::Recovered(Duration::from_secs(111))
        );
        assert!(faults.is_empty());
    }

    #[test]
    fn a_fault_persists_while_the_call_is_retried() {
        let mut faults = HashMap::new();
        let begun = Instant::now();
        let at = |seconds| begun + Duration::from_secs(seconds);
        let log = Subject::of(&BucketCall::LoadLog);
        let lock = Subject::of(&BucketCall::ReadLock);
        record(&mut faults, lock, &BucketResult::Refused("elector.json: no JSON".to_owned()), false, at(0));
        assert_eq!(current(&faults, false, at(1)), None, "whoever follows a Primary needs no Elector");
        assert_eq!(current(&faults, true, at(1)).unwrap(), "object storage: elector.json: no JSON");
        assert_eq!(current(&faults, true, at(20)), None, "not retried since");
        record(&mut faults, log, &BucketResult::Refused("chunk 7".to_owned()), false, at(20));
        assert_eq!(current(&faults, false, at(21)).unwrap(), "object storage: chunk 7");
        faults.get_mut(&log).unwrap().in_flight = true;
        assert_eq!(current(&faults, false, at(99)).unwrap(), "object storage: chunk 7", "a long load");
        record(&mut faults, log, &BucketResult::Unknown, false, at(100));
        assert_eq!(current(&faults, true, at(100)), None, "abandoned");
    }

    #[test]
    fn only_a_success_of_the_same_call_is_a_recovery() {
        let mut faults = HashMap::new();
        let now = Instant::now();
        let log = Subject::of(&BucketCall::LoadLog);
        let lock = Subject::of(&BucketCall::ReadLock);
        record(&mut faults, lock, &BucketResult::Refused("denied".to_owned()), false, now);
        for (subject, result) in
            [(lock, BucketResult::Unknown), (lock, BucketResult::Lost), (log, BucketResult::Loaded(None))]
        {
            assert_eq!(record(&mut faults, subject, &result, false, now), LogAction::Nothing);
        }
        assert!(current(&faults, true, now).is_some());
    }

    #[test]
    fn a_full_disk_is_no_fault_of_the_bucket() {
        let faults = Faults::default();
        let log = Subject::of(&BucketCall::LoadLog);
        faults.ended(log, &BucketResult::Refused("no space left".to_owned()), true);
        assert_eq!(faults.current(false).as_deref(), Some("local database: no space left"));
        assert_eq!(faults.of_bucket(), None);
        assert_eq!(faults.of_local_database(), faults.current(false));
        faults.ended(log, &BucketResult::Refused("chunk 7".to_owned()), false);
        assert_eq!(faults.current(false).as_deref(), Some("object storage: chunk 7"));
        assert_eq!(faults.of_bucket(), faults.current(false));
        assert_eq!(faults.of_local_database(), None);
    }
}
