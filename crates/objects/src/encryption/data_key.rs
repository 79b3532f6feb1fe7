//! A data key, and what is derived from it.

use super::CryptoError;
use crate::format::hex;
use ring::hkdf::{HKDF_SHA256, Salt};
use ring::hmac;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::fmt;
use std::str::FromStr;
use zeroize::Zeroizing;

/// Names a data key. It is derived from the key, so it also shows whether an unwrapped key is the right one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct KeyId(pub(crate) [u8; 16]);

impl fmt::Display for KeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex(&self.0))
    }
}

impl fmt::Debug for KeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// Text that is not a [`KeyId`].
#[derive(Debug, thiserror::Error)]
#[error("key ID {text:?} is not 32 hexadecimal digits")]
pub struct InvalidKeyId {
    text: String,
}

impl FromStr for KeyId {
    type Err = InvalidKeyId;

    fn from_str(text: &str) -> Result<Self, InvalidKeyId> {
        let id = u128::from_str_radix(text, 16).ok().map(|number| Self(number.to_be_bytes()));
        id.filter(|id| id.to_string() == text).ok_or_else(|| InvalidKeyId { text: text.to_owned() })
    }
}

impl Serialize for KeyId {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for KeyId {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
    }
}

/// 256 random bits. Each use has its own key, derived by HKDF-SHA-256 without a salt.
pub struct DataKey {
    id: KeyId,
    secret: Zeroizing<[u8; 32]>,
    content: Zeroizing<[u8; 32]>,
}

impl DataKey {
    /// The key with these bytes.
    pub fn new(secret: [u8; 32]) -> Self {
        let secret = Zeroizing::new(secret);
        let id = derive(&secret, "netsy key id");
        Self { id: KeyId(std::array::from_fn(|at| id[at])), content: derive(&secret, "netsy content"), secret }
    }

    pub(super) fn generate() -> Result<Self, CryptoError> {
        super::random().map(Self::new)
    }

    /// Its ID, which is public.
    pub fn id(&self) -> KeyId {
        self.id
    }

    pub(super) fn secret(&self) -> &[u8; 32] {
        &self.secret
    }

    /// The key for [`stream`](super::stream).
    pub(crate) fn content(&self) -> &[u8; 32] {
        &self.content
    }

    /// Replaces the SHA-256 in the name of a snapshot part, which would confirm guesses of its content.
    pub(crate) fn part_name(key: Option<&Self>, sha256: &str) -> String {
        let Some(key) = key else { return sha256.to_owned() };
        let names = hmac::Key::new(hmac::HMAC_SHA256, &*derive(&key.secret, "netsy part names"));
        hex(hmac::sign(&names, sha256.as_bytes()).as_ref())
    }
}

/// Shows only the ID.
impl fmt::Debug for DataKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "DataKey({})", self.id)
    }
}

fn derive(secret: &[u8; 32], label: &str) -> Zeroizing<[u8; 32]> {
    let mut derived = Zeroizing::new([0; 32]);
    let extracted = Salt::new(HKDF_SHA256, &[]).extract(secret);
    let filled = extracted.expand(&[label.as_bytes()], HKDF_SHA256).and_then(|key| key.fill(&mut *derived));
    assert!(filled.is_ok(), "HKDF yields one block");
    derived
}
