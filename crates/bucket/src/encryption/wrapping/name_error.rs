//! Why the configured names of wrapping keys are refused.

use crate::encryption::key_object::WRAPPINGS_MAX;

/// A wrapping key is misconfigured. It never quotes a name of no known kind, which may be a key pasted by mistake.
#[derive(Debug, thiserror::Error)]
pub enum InvalidKeyName {
    #[error("{0} wrapping keys are named: use at most {max}", max = WRAPPINGS_MAX)]
    TooMany(usize),
    #[error("a wrapping key has a control character: remove it")]
    ControlCharacter,
    #[error("a wrapping key is of no known kind: write file:PATH, awskms:ARN, gcpkms:NAME, azurekv:URL or transit:URL")]
    UnknownKind,
    #[error("{name:?} names no file: write file:PATH")]
    NoFile { name: String },
    #[error("{name:?} has no ARN of a key or alias: write awskms:arn:aws:kms:REGION:ACCOUNT:key/ID")]
    NoArn { name: String },
    #[error("{name:?} names no key: write {form}")]
    NoKey { name: String, form: &'static str },
    #[error(transparent)]
    Url(#[from] InsecureUrl),
}

/// Why no key may be sent to a URL. `what` names the setting.
#[derive(Debug, thiserror::Error)]
pub enum InsecureUrl {
    #[error("{what} is not a URL: {reason}")]
    Malformed { what: &'static str, reason: String },
    #[error("{what} has a user name, query or fragment: remove it, and set credentials in variables")]
    HasCredentials { what: &'static str },
    #[error("{what} {url:?} would send keys unencrypted: use https://")]
    Unencrypted { what: &'static str, url: String },
}
