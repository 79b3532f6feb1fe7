//! Decides when a cluster that writes plaintext can begin to encrypt: once every member has a wrapping key.

use crate::cluster::Registry;
use netsy_bucket::control::manifest::Registration;
use netsy_bucket::control::member::UNSTARTED;
use parking_lot::Mutex;
use std::sync::OnceLock;
use std::time::Duration;
use tokio::time::Instant;

/// A node that has left may only be restarting. After this long it no longer holds the conversion back.
const DEPARTED_TIMEOUT: Duration = Duration::from_secs(60);
/// How long writes wait for the conversion, once in the life of a process.
const WRITE_PAUSE_MAX: Duration = Duration::from_secs(3);
const WRITE_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// How far this process has got with turning encryption on.
#[derive(Default)]
pub(crate) struct Conversion {
    /// Since when only nodes that have left lack a wrapping key.
    members_ready_since: Mutex<Option<Instant>>,
    /// Why this node's last attempt failed.
    pub(crate) failure: Mutex<Option<String>>,
    writes_resume_at: OnceLock<Instant>,
}

impl Registry {
    /// Whether this node has a wrapping key, but would write plaintext.
    pub(crate) fn awaits_conversion(&self) -> bool {
        let keyring = &self.store.keyring;
        !keyring.settings().is_empty() && keyring.current().is_none()
    }

    /// Why encryption cannot be turned on yet, according to the cached registrations.
    pub(crate) fn conversion_obstacle(&self) -> Option<String> {
        let (true, Some(own)) = (self.is_registered(), self.own_registration()) else {
            return Some(format!("node {} has not registered", self.me.node_id));
        };

        let registrations = self.known_registrations();
        let lacking = registrations.iter().filter(|other| other.node_id != own.node_id && lacks_key(other, &own));
        let (departed, mut lacking): (Vec<_>, Vec<_>) = lacking.partition(|other| has_left(other));

        let mut ready_since = self.conversion.members_ready_since.lock();
        if !lacking.is_empty() {
            *ready_since = None;
        } else if ready_since.get_or_insert_with(Instant::now).elapsed() < DEPARTED_TIMEOUT {
            lacking = departed;
        }

        if lacking.is_empty() {
            return None;
        }
        let names: Vec<_> = lacking.iter().map(|other| other.node_id.as_str()).collect();
        Some(format!("{} started without a wrapping key of {}", names.join(" and "), own.node_id))
    }

    /// Delays a write while the Primary turns encryption on, so that not even the first write is uploaded as plaintext.
    pub(crate) async fn wait_for_conversion(&self) {
        let conversion = &self.conversion;
        let is_imminent = || conversion.failure.lock().is_none() && self.conversion_obstacle().is_none();
        while self.awaits_conversion() && is_imminent() {
            let resume_at = *conversion.writes_resume_at.get_or_init(|| Instant::now() + WRITE_PAUSE_MAX);
            if Instant::now() >= resume_at {
                return;
            }
            tokio::time::sleep(WRITE_POLL_INTERVAL).await;
        }
    }
}

/// Whether `other` has started, and could not unwrap a data key that `own` wraps.
fn lacks_key(other: &Registration, own: &Registration) -> bool {
    let own_keys = own.wrapping_keys();
    // A key in a service can have several names, so only unwrapping can tell.
    let may_unwrap = |name: &String| own_keys.contains(name) || !name.starts_with("file:");
    is_started(other) && !other.wrapping_keys().iter().any(may_unwrap)
}

/// Whether the node has ever run, and may run again.
fn is_started(node: &Registration) -> bool {
    node.incarnation != UNSTARTED && !node.is_removed()
}

/// A member of etcd mode stays a member while it is stopped.
fn has_left(node: &Registration) -> bool {
    node.stopped && node.membership().is_none()
}
