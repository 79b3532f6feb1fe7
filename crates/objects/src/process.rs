//! Which process a registration belongs to.

use crate::manifest::Registration;
use netsy_api::ids::{Incarnation, Session};
use serde::Deserialize;
use serde_json::json;

const FIELD: &str = "process";

impl Registration {
    /// Records the registering process. Like the feature level, it is tied to one start of the database.
    pub fn set_session(&mut self, session: Session) {
        self.extra.insert(FIELD.to_owned(), json!({ "session": session, "start": self.start() }));
    }

    /// Whether this process wrote the registration. The first release records no session, so there any process of the
    /// database matches.
    pub fn names_process(&self, incarnation: Incarnation, session: Session) -> bool {
        let process = self.extra.get(FIELD).filter(|process| process["start"] == self.start());
        let registered = process.and_then(|process| Session::deserialize(&process["session"]).ok());
        self.incarnation == incarnation && registered.is_none_or(|registered| registered == session)
    }
}
