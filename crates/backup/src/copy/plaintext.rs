//! Keeps plaintext out of a backup, if a wrapping key is configured or the source encrypts.
//!
//! A backup holds the source's objects unchanged, so it cannot encrypt them. It leaves out the plaintext from before a
//! conversion, and begins at an encrypted snapshot.

use crate::error::{Error, Result};
use crate::timeline::Timeline;
use bytes::Bytes;
use netsy_bucket::encryption::KeyObject;
use netsy_bucket::verify::usage;

fn is_forbidden(source: &Timeline) -> bool {
    let has_wrapping_key = source.log.bucket().keyring().is_some_and(|keyring| !keyring.settings().is_empty());
    has_wrapping_key || source.claims.encryption.is_some()
}

/// Fails if plaintext is forbidden, and the source has nothing else.
pub(super) async fn check_source(source: &Timeline) -> Result<()> {
    if !is_forbidden(source) || source.claims.encryption.is_some() {
        return Ok(());
    }
    if !KeyObject::list(&**source.log.bucket()).await?.is_empty() {
        return Ok(());
    }

    let reason = "it is not encrypted, so its backup would be plaintext although a wrapping key is configured: give the key \
                  to every node and wait until `netsy status --check` passes, or run the backup without a key";
    Err(Error::unusable(source.name(), reason))
}

/// Makes the source's listings omit the objects that must not be copied.
pub(super) async fn leave_out(source: &Timeline) -> Result<()> {
    let may_have_plaintext = source.claims.encryption.is_none_or(|state| state.plaintext_remains);
    if is_forbidden(source) && may_have_plaintext {
        let names = usage::list_plaintext(&**source.log.bucket()).await?;
        source.left_out.lock().extend(names);
    }
    Ok(())
}

/// Every object passes this check before it is written, because it may be newer than the listing of [`leave_out`].
pub(super) fn check_object(source: &Timeline, key: &str, object: &Bytes) -> Result<()> {
    if is_forbidden(source) && usage::is_plaintext(key, object) {
        let reason = format!("{key} is not encrypted, so it was not copied: check `netsy status`, and try again");
        return Err(Error::unusable(source.name(), reason));
    }
    Ok(())
}

/// Why a backup cannot begin or continue yet.
pub(super) fn no_encrypted_snapshot(source: &Timeline) -> Error {
    let reason = "its latest state still needs unencrypted objects, which a backup does not copy: try again once its \
                  cluster has written an encrypted snapshot";
    Error::unusable(source.name(), reason)
}
