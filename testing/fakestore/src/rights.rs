//! What each S3 access key may do, and the tokens that can be exchanged for an access key.

use std::collections::HashMap;

use crate::fault::Op;
use crate::wire::Call;

/// No bucket can have this name.
pub(crate) const CREDENTIALS_PATH: &str = "/.credentials";

/// A call that the store refused because its access key lacks the right.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Denial {
    pub access_key: String,
    pub op: Op,
    /// The object's key, or the prefix of a listing.
    pub key: String,
}

/// An access key has every right that was not denied.
#[derive(Debug, Default)]
pub(crate) struct Rights {
    denied: Vec<(String, Op)>,
    pub denials: Vec<Denial>,
    /// By token.
    pub access_keys: HashMap<String, String>,
}

impl Rights {
    pub fn deny(&mut self, access_key: &str, op: Op) {
        self.denied.push((access_key.to_owned(), op));
    }

    pub fn allow(&mut self, access_key: &str, op: Op) {
        self.denied.retain(|(key, denied)| (key.as_str(), *denied) != (access_key, op));
    }

    /// Whether the access key in this `authorization` header may make the call. Records a denial.
    pub fn admit(&mut self, authorization: &str, call: &Call) -> bool {
        let Some((_, scope)) = authorization.split_once("Credential=") else { return true };
        let access_key = scope.split('/').next().unwrap_or_default();

        let is_denied = self.denied.iter().any(|(key, denied)| key == access_key && *denied == call.op);
        if is_denied {
            self.denials.push(Denial { access_key: access_key.to_owned(), op: call.op, key: call.key.clone() });
        }
        !is_denied
    }

    /// The response of a container credentials endpoint to this token.
    pub fn credentials(&self, token: &str) -> Option<String> {
        let access_key = self.access_keys.get(token)?;
        let rest = r#""SecretAccessKey":"fake","Token":"fake","Expiration":"2100-01-01T00:00:00Z""#;
        Some(format!(r#"{{"AccessKeyId":"{access_key}",{rest}}}"#))
    }
}
