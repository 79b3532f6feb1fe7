//! Which process a registration or a lock belongs to.

use crate::control::extras;
use crate::control::manifest::{ElectorLock, Registration};
use netsy_api::ids::{Incarnation, LogIndex, Session};
use serde::{Deserialize, Serialize};

/// The process of one start of a database.
#[derive(Serialize, Deserialize)]
pub(crate) struct Process {
    session: Session,
    start: String,
}

/// The wrapping keys of one start of a database.
#[derive(Serialize, Deserialize)]
pub(crate) struct WrappingKeys {
    names: Vec<String>,
    start: String,
}

/// The end of a database's log when one of its starts stopped.
#[derive(Serialize, Deserialize)]
pub(crate) struct StoppedLog {
    last_index: LogIndex,
    start: String,
}

/// The store's endpoint at one start of a database.
#[derive(Serialize, Deserialize)]
pub(crate) struct Endpoint {
    url: String,
    start: String,
}

/// Where one start of a database ran. A record with other fields matches no place.
#[derive(PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Place {
    lock: String,
    start: String,
}

/// A store's URL and endpoint, for messages.
pub fn bucket_location(url: String, endpoint: &str) -> String {
    if endpoint.is_empty() { url } else { format!("{url} (at {endpoint})") }
}

impl ElectorLock {
    /// Whether the holder had known no Primary for seconds when it wrote this renewal.
    pub fn is_leaderless(&self) -> bool {
        extras::LEADERLESS_AT.get(&self.extra) == Some(self.counter)
    }

    /// The record names the renewal, because an older release copies it into its own.
    pub fn set_leaderless(&mut self, is_leaderless: bool) {
        if is_leaderless {
            extras::LEADERLESS_AT.set(&mut self.extra, &self.counter)
        } else {
            drop(self.extra.shift_remove(extras::LEADERLESS_AT.name))
        }
    }
}

impl Registration {
    /// Records the registering process. Like the feature level, it is tied to one start of the database.
    pub fn set_session(&mut self, session: Session) {
        let process = Process { session, start: self.start() };
        extras::PROCESS.set(&mut self.extra, &process);
    }

    /// Whether this process wrote the registration. The first release records no session, so there any process of the
    /// database matches.
    pub fn names_process(&self, incarnation: Incarnation, session: Session) -> bool {
        let process = extras::PROCESS.get(&self.extra).filter(|process| process.start == self.start());
        self.incarnation == incarnation && process.is_none_or(|process| process.session == session)
    }
}

impl Registration {
    /// Records a fingerprint of the machine's boot and the data directory's lock file.
    pub fn set_place(&mut self, place: u64) {
        let place = self.place_record(place);
        extras::PLACE.set(&mut self.extra, &place);
    }

    /// Whether the registered process held this lock file.
    pub fn is_at(&self, place: u64) -> bool {
        extras::PLACE.get(&self.extra) == Some(self.place_record(place))
    }

    fn place_record(&self, place: u64) -> Place {
        Place { lock: format!("{place:016x}"), start: self.start() }
    }

    /// Whether the store with this URL passed the whole probe at one of the node's starts.
    pub fn has_probed(&self, store: &str) -> bool {
        self.probed_store().is_some_and(|probed| probed == store)
    }

    /// The URL of the store that the node last registered in.
    pub fn probed_store(&self) -> Option<String> {
        extras::PROBED_STORE.get(&self.extra)
    }

    /// The [location](bucket_location) of the store that the node last registered in.
    pub fn probed_location(&self) -> Option<String> {
        Some(bucket_location(self.probed_store()?, &self.probed_endpoint().unwrap_or_default()))
    }

    /// That store's [endpoint](netsy_objects::Bucket::endpoint). `None` from an older release.
    pub fn probed_endpoint(&self) -> Option<String> {
        extras::PROBED_ENDPOINT.get(&self.extra).filter(|probed| probed.start == self.start()).map(|probed| probed.url)
    }

    pub fn set_probed_endpoint(&mut self, endpoint: &str) {
        let probed = Endpoint { url: endpoint.to_owned(), start: self.start() };
        extras::PROBED_ENDPOINT.set(&mut self.extra, &probed);
    }

    /// See [`Self::has_probed`].
    pub fn set_probed(&mut self, store: &str) {
        extras::PROBED_STORE.set(&mut self.extra, &store.to_owned());
    }

    /// The last entry that the node had when it stopped. `None` unless the registered process has recorded its own stop.
    pub fn log_end_at_stop(&self) -> Option<LogIndex> {
        let recorded = extras::STOPPED_LOG.get(&self.extra)?;
        (recorded.start == self.start()).then_some(recorded.last_index)
    }

    /// See [`Self::log_end_at_stop`].
    pub fn set_log_end_at_stop(&mut self, last_index: LogIndex) {
        let recorded = StoppedLog { last_index, start: self.start() };
        extras::STOPPED_LOG.set(&mut self.extra, &recorded);
    }

    /// Fingerprints of the CAs that the node trusted when it last started.
    pub fn trusted_cas(&self) -> Vec<String> {
        extras::TRUSTED_CAS.get(&self.extra).unwrap_or_default()
    }

    /// Replaces the [recorded CAs](Self::trusted_cas).
    pub fn set_trusted_cas(&mut self, fingerprints: &[String]) {
        extras::TRUSTED_CAS.set(&mut self.extra, &fingerprints.to_vec());
    }

    /// The stored names of the wrapping keys with which the node last started. Empty if its release records none.
    pub fn wrapping_keys(&self) -> Vec<String> {
        let recorded = extras::WRAPPING_KEYS.get(&self.extra).filter(|keys| keys.start == self.start());
        recorded.map(|keys| keys.names).unwrap_or_default()
    }

    /// Records the [wrapping keys](Self::wrapping_keys) of this start.
    pub fn set_wrapping_keys(&mut self, names: Vec<String>) {
        if !names.is_empty() {
            let keys = WrappingKeys { names, start: self.start() };
            extras::WRAPPING_KEYS.set(&mut self.extra, &keys);
        }
    }
}
