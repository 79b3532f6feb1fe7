//! Which process a registration belongs to.

use crate::manifest::Registration;
use netsy_api::ids::{Incarnation, Session};
use serde::Deserialize;
use serde_json::{Value, json};

const FIELD: &str = "process";
const PLACE_FIELD: &str = "place";
const STORE_FIELD: &str = "probed_store";
const CAS_FIELD: &str = "trusted_cas";

impl Registration {
    /// Records the registering process. Like the feature level, it is tied to one start of the database.
    pub fn set_session(&mut self, session: Session) {
        self.extra.insert(FIELD.to_owned(), json!({ "session": session, "start": self.start() }));
    }

    /// Records a fingerprint of the machine's boot and the data directory's lock file.
    #[doc(hidden)]
    pub fn set_place(&mut self, place: u64) {
        self.extra.insert(PLACE_FIELD.to_owned(), self.place_record(place));
    }

    /// Whether the registered process held this lock file.
    #[doc(hidden)]
    pub fn is_at(&self, place: u64) -> bool {
        self.extra.get(PLACE_FIELD) == Some(&self.place_record(place))
    }

    fn place_record(&self, place: u64) -> Value {
        json!({ "lock": format!("{place:016x}"), "start": self.start() })
    }

    /// Whether the store with this URL passed the whole probe at one of the node's starts.
    #[doc(hidden)]
    pub fn has_probed(&self, store: &str) -> bool {
        self.extra.get(STORE_FIELD).is_some_and(|probed| probed == store)
    }

    /// See [`Self::has_probed`].
    #[doc(hidden)]
    pub fn set_probed(&mut self, store: &str) {
        self.extra.insert(STORE_FIELD.to_owned(), json!(store));
    }

    /// Fingerprints of the CAs that the node trusted when it last started.
    #[doc(hidden)]
    pub fn trusted_cas(&self) -> Vec<String> {
        self.extra.get(CAS_FIELD).and_then(|cas| Vec::deserialize(cas).ok()).unwrap_or_default()
    }

    /// Replaces the [recorded CAs](Self::trusted_cas).
    #[doc(hidden)]
    pub fn set_trusted_cas(&mut self, fingerprints: &[String]) {
        self.extra.insert(CAS_FIELD.to_owned(), json!(fingerprints));
    }

    /// Whether this process wrote the registration. The first release records no session, so there any process of the
    /// database matches.
    pub fn names_process(&self, incarnation: Incarnation, session: Session) -> bool {
        let process = self.extra.get(FIELD).filter(|process| process["start"] == self.start());
        let registered = process.and_then(|process| Session::deserialize(&process["session"]).ok());
        self.incarnation == incarnation && registered.is_none_or(|registered| registered == session)
    }
}
