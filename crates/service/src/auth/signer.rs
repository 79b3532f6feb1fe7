//! The key with which this process signs simple tokens. It exists only in memory.

use super::jwt::{Claims, Jwt};
use super::jwt_crypto;
use crate::status::Status;
use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use jsonwebtoken::{Algorithm, EncodingKey, Header};
use netsy_node::{TokenKey, TokenKeys};
use ring::signature::{Ed25519KeyPair, KeyPair};
use std::time::Duration;
use tokio::sync::Mutex;

/// What precedes the seed in the PKCS #8 form of an Ed25519 key (RFC 8410).
const PKCS8_PREFIX: &[u8] = b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";

#[derive(Default)]
pub(super) struct Signer(Mutex<Option<SigningKey>>);

impl Signer {
    /// Signs a token that expires after `ttl` on the key's clock.
    ///
    /// A key signs for one `ttl` and verifies for another, so the keys of a removed member soon expire.
    pub(super) async fn sign(&self, claims: Claims, ttl: Duration, keys: &TokenKeys) -> Result<String, Status> {
        let after_ttl = |time: u64| time.saturating_add(ttl.as_secs());
        let mut current = self.0.lock().await;
        let usable = current.take().and_then(|key| {
            let now = keys.clock(&key.public)?;
            (after_ttl(now) <= key.expires).then_some((key, now))
        });
        let (key, now) = match usable {
            Some(usable) => usable,
            None => {
                let now = netsy_runtime::unix_time().as_secs();
                let key = SigningKey::generate(after_ttl(after_ttl(now)))?;
                keys.publish(key.public, now, key.expires).await;
                (key, now)
            }
        };
        current.insert(key).sign(&Claims { exp: Some(after_ttl(now)), ..claims })
    }
}

pub(super) struct SigningKey {
    private: EncodingKey,
    pub(super) public: TokenKey,
    /// Seconds on its clock.
    expires: u64,
}

impl SigningKey {
    pub(super) fn generate(expires: u64) -> Result<Self, Status> {
        let failed = |error: &dyn std::fmt::Display| Status::internal(format!("netsy: cannot generate a key: {error}"));
        let mut seed = [0; 32];
        netsy_runtime::fill_random(&mut seed).map_err(|error| failed(&error))?;
        let pair = Ed25519KeyPair::from_seed_unchecked(&seed).map_err(|error| failed(&error))?;
        let public = pair.public_key().as_ref().try_into().map_err(|error| failed(&error))?;
        Ok(Self { private: EncodingKey::from_ed_der(&[PKCS8_PREFIX, &seed].concat()), public, expires })
    }

    pub(super) fn sign(&self, claims: &Claims) -> Result<String, Status> {
        jwt_crypto::install();
        let header = Header { kid: Some(BASE64_URL_SAFE_NO_PAD.encode(self.public)), ..Header::new(Algorithm::EdDSA) };
        jsonwebtoken::encode(&header, claims, &self.private)
            .map_err(|error| Status::internal(format!("netsy: cannot sign a token: {error}")))
    }
}

/// The key that `token` claims to be signed with. It proves nothing unless a node has published it.
pub(super) fn named_key(token: &str) -> Option<TokenKey> {
    BASE64_URL_SAFE_NO_PAD.decode(jsonwebtoken::decode_header(token).ok()?.kid?).ok()?.try_into().ok()
}

/// The claims of a token that `key` has signed.
pub(super) fn verify(token: &str, key: &TokenKey) -> Option<Claims> {
    Jwt::with_ed25519(key).verify(token)
}
