//! The retry budget that all requests to one store share.
//!
//! `object_store`, `resolve` and the node's tasks each retry with their own back-off, so together they would send a
//! throttling store many times the usual requests. The budget applies below them all. Throttling, server errors and timeouts
//! spend it and other responses refill it, as in gRPC's retry throttling. While it is spent, requests like those that were throttled are sent
//! one at a time, as probes. The first that succeeds releases the rest.

use std::collections::HashSet;
use std::time::Duration;

use http::{Method, StatusCode, Uri};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::wire::is_list_query;
use crate::resolve::THROTTLE_WINDOW;

/// The tokens that a throttled response costs. A request that the store serves earns one.
const THROTTLE_COST: u32 = 5;
const TOKENS_MAX: u32 = 20 * THROTTLE_COST;
const PROBE_INTERVAL_MIN: Duration = Duration::from_millis(50);
/// Bounds both the delay of a recovery and one request's wait.
const PROBE_INTERVAL_MAX: Duration = Duration::from_secs(1);
/// With this many throttled classes, all count as throttled.
const CLASSES_MAX: usize = 64;

/// Requests that a store throttles together. Stores limit each operation and each prefix separately, and throttled
/// uploads must not delay the Elector's lock.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Class {
    method: Method,
    /// `None` for listings.
    directory: Option<String>,
}

/// A request, as far as the budget is concerned.
#[derive(Debug)]
pub(super) struct Target {
    class: Class,
    path: String,
}

impl Target {
    pub(super) fn of(method: &Method, uri: &Uri) -> Target {
        // Requests to Google escape the slashes of a key.
        let path = uri.path().replace("%2F", "/");
        let directory = path.rsplit_once('/').map_or("", |(directory, _)| directory).to_owned();
        let directory = (!uri.query().is_some_and(is_list_query)).then_some(directory);
        Target { class: Class { method: method.clone(), directory }, path }
    }
}

/// A request that the budget did not admit.
#[derive(Debug, thiserror::Error)]
#[error("not sent, because the store is throttling or unavailable: its last response was {0}")]
pub(super) struct Withheld(String);

#[derive(Debug, Default)]
pub(crate) struct RetryBudget {
    state: Mutex<State>,
    recovered: Notify,
}

impl RetryBudget {
    /// Waits until the request may be sent, for at most [`PROBE_INTERVAL_MAX`].
    pub(super) async fn admit(&self, target: &Target) -> Result<(), Withheld> {
        let deadline = Instant::now() + PROBE_INTERVAL_MAX;
        loop {
            // Created first, so that no recovery is missed.
            let recovered = self.recovered.notified();
            let now = Instant::now();
            let Some(next_probe) = self.state.lock().blocked_until(target, now) else { return Ok(()) };
            if now >= deadline {
                return Err(Withheld(self.state.lock().last_response.clone()));
            }
            let _elapsed = tokio::time::timeout_at(next_probe.min(deadline), recovered).await;
        }
    }

    /// Accounts for a response. `body` is the redacted text of an error, or empty.
    pub(super) fn record(&self, target: &Target, status: StatusCode, body: &str) {
        let mut state = self.state.lock();
        // 501 is permanent, so nothing retries it.
        let is_failure = status.is_server_error() && status != StatusCode::NOT_IMPLEMENTED;
        if is_failure || status == StatusCode::TOO_MANY_REQUESTS {
            state.throttled(target, status, Instant::now());
            state.last_response = format!("{status} {body}");
        } else if !status.is_server_error() && state.served(target) {
            self.recovered.notify_waiters();
        }
    }

    /// Accounts for a request that was sent and timed out.
    pub(super) fn record_timeout(&self, target: &Target) {
        let mut state = self.state.lock();
        state.throttled(target, StatusCode::GATEWAY_TIMEOUT, Instant::now());
        "none in time".clone_into(&mut state.last_response);
    }
}

#[derive(Debug, Default)]
struct State {
    /// At most [`TOKENS_MAX`].
    spent: u32,
    /// The classes that were throttled since the last recovery.
    classes: HashSet<Class>,
    /// Doubles with each probe, and shrinks with each recovery.
    probe_interval: Duration,
    next_probe: Option<Instant>,
    /// The object whose write last got a 429, and since when.
    contended: Option<(String, Instant)>,
    last_response: String,
}

impl State {
    fn is_throttled(&self, target: &Target) -> bool {
        self.classes.len() >= CLASSES_MAX || self.classes.contains(&target.class)
    }

    /// Admits the request, or returns the time of the next probe.
    fn blocked_until(&mut self, target: &Target, now: Instant) -> Option<Instant> {
        if self.spent + THROTTLE_COST <= TOKENS_MAX || !self.is_throttled(target) {
            return None;
        }
        if self.next_probe.is_some_and(|at| at > now) {
            return self.next_probe;
        }
        self.probe_interval = (self.probe_interval * 2).clamp(PROBE_INTERVAL_MIN, PROBE_INTERVAL_MAX);
        self.next_probe = Some(now + self.probe_interval);
        None
    }

    fn throttled(&mut self, target: &Target, status: StatusCode, now: Instant) {
        // Waiting out the limit of one write a second per object is routine, so only its first 429 is charged.
        if status == StatusCode::TOO_MANY_REQUESTS && target.class.method == Method::PUT {
            match &self.contended {
                Some((path, since)) if *path == target.path => {
                    if now < *since + THROTTLE_WINDOW {
                        return;
                    }
                }
                _ => self.contended = Some((target.path.clone(), now)),
            }
        }
        self.spent = (self.spent + THROTTLE_COST).min(TOKENS_MAX);
        if self.classes.len() < CLASSES_MAX {
            self.classes.insert(target.class.clone());
        }
    }

    /// Returns whether this is a recovery: the store served a request like one that it had throttled.
    fn served(&mut self, target: &Target) -> bool {
        self.spent = self.spent.saturating_sub(1);
        if target.class.method == Method::PUT {
            self.contended.take_if(|(path, _)| *path == target.path);
        }
        let recovered = self.is_throttled(target);
        if recovered {
            self.classes.clear();
            self.probe_interval /= 4;
            self.next_probe = None;
        }
        recovered
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TICK: Duration = Duration::from_millis(10);

    fn target(method: Method, uri: &'static str) -> Target {
        Target::of(&method, &Uri::from_static(uri))
    }

    /// Tries each target every 10 ms on a store that throttles them all. Returns how many requests were sent.
    fn storm(state: &mut State, now: &mut Instant, targets: &[Target], status: StatusCode, ticks: u32) -> u32 {
        let mut sent = 0;
        for _ in 0..ticks {
            *now += TICK;
            for target in targets {
                if state.blocked_until(target, *now).is_none() {
                    state.throttled(target, status, *now);
                    sent += 1;
                }
            }
        }
        sent
    }

    #[test]
    fn sustained_throttling_gets_one_request_a_second_until_one_succeeds() {
        let all = [target(Method::PUT, "/b/log/1"), target(Method::GET, "/b/a"), target(Method::GET, "/b?list-type=2")];
        for status in [StatusCode::SERVICE_UNAVAILABLE, StatusCode::TOO_MANY_REQUESTS] {
            for targets in [&all[..], &all[..1]] {
                let mut state = State::default();
                let mut now = Instant::now();
                assert_eq!(storm(&mut state, &mut now, targets, status, 6), 6 * targets.len() as u32, "a hiccup");
                storm(&mut state, &mut now, targets, status, 500);
                assert_eq!(storm(&mut state, &mut now, targets, status, 1_000), 10);
                assert!(state.served(&targets[0]));
                for target in targets.iter().cycle().take(100) {
                    assert_eq!(state.blocked_until(target, now), None);
                }
            }
        }
    }

    #[test]
    fn other_operations_and_prefixes_are_not_delayed() {
        let mut state = State::default();
        let mut now = Instant::now();
        let chunk = [target(Method::PUT, "/b/log%2F1")];
        storm(&mut state, &mut now, &chunk, StatusCode::SERVICE_UNAVAILABLE, 500);
        for other in [target(Method::PUT, "/b/elector.json"), target(Method::GET, "/b/log%2F1")] {
            assert_eq!(state.blocked_until(&other, now), None);
            assert!(!state.served(&other));
        }
        assert!(state.blocked_until(&target(Method::PUT, "/b/log%2F2"), now).is_some());
    }

    #[test]
    fn a_limit_of_one_write_a_second_per_object_does_not_spend_the_budget() {
        let mut state = State::default();
        let mut now = Instant::now();
        let manifest = [target(Method::PUT, "/b/cluster.json")];
        for _ in 0..10 {
            assert_eq!(storm(&mut state, &mut now, &manifest, StatusCode::TOO_MANY_REQUESTS, 100), 100);
            state.served(&manifest[0]);
        }
    }
}
