//! A data key, and what is derived from it.

use super::CryptoError;
use netsy_objects::layout::KeyId;
use ring::hkdf::{HKDF_SHA256, Salt};
use ring::hmac;
use std::fmt;
use zeroize::Zeroizing;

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

    pub(crate) fn generate() -> Result<Self, CryptoError> {
        super::crypto::random().map(Self::new)
    }

    /// Its ID, which is public.
    pub fn id(&self) -> KeyId {
        self.id
    }

    pub(crate) fn secret(&self) -> &[u8; 32] {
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
        hex::encode(hmac::sign(&names, sha256.as_bytes()).as_ref())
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
