//! `file:PATH`: 32 random bytes in base64.

use super::{Failure, InvalidKeyName, WrappingKey, context};
use crate::encryption::Wrapping;
use crate::format::crypto::random;
use crate::format::{CryptoError, DataKey, stream};
use async_trait::async_trait;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use netsy_objects::layout::KeyId;
use std::io::Read;
use std::path::PathBuf;
use zeroize::Zeroizing;

const FILE_BYTES_MAX: u64 = 1 << 10;

/// The content of a key file. Its name has a fingerprint in place of the path, which differs between machines.
pub struct LocalKey {
    name: String,
    key: DataKey,
}

impl LocalKey {
    /// The key with these bytes.
    pub fn new(secret: [u8; 32]) -> Self {
        let key = DataKey::new(secret);
        Self { name: format!("file:#{:.16}", key.id().to_string()), key }
    }

    /// A new key, and the text of its file.
    pub fn generate() -> Result<(Self, Zeroizing<String>), CryptoError> {
        let key = Self::new(random()?);
        let text = Zeroizing::new(BASE64_STANDARD.encode(key.key.secret()) + "\n");
        Ok((key, text))
    }

    /// Accepts the white space and byte order marks that editors add, also in UTF-16.
    fn parse(file: &[u8]) -> Option<Self> {
        let is_text = |byte: &u8| byte.is_ascii() && !byte.is_ascii_whitespace() && *byte != 0;
        let text = Zeroizing::new(file.iter().copied().filter(is_text).collect::<Vec<u8>>());
        Some(Self::new(Zeroizing::new(BASE64_STANDARD.decode(&*text).ok()?)[..].try_into().ok()?))
    }
}

#[async_trait]
impl WrappingKey for LocalKey {
    fn name(&self) -> &str {
        &self.name
    }

    async fn wrap(&self, id: KeyId, secret: &[u8; 32]) -> Result<Wrapping, Failure> {
        // It still unwraps, or its data could not be moved to another key.
        if *self.key.secret() == [0; 32] {
            return Err(Failure::refused(
                "it is all zeros, so anyone can guess it: create another with `netsy keys generate`. If it already wraps \
                 data keys, run `netsy keys rewrap` with both, configure the new one, and then run `netsy keys rewrap \
                 --drop-others` and `netsy keys rotate` with it",
            ));
        }
        let mut wrapped = vec![];
        stream::encrypt(self.key.content(), context(id).as_bytes(), secret, &mut wrapped).map_err(Failure::refused)?;
        Ok(Wrapping { key: self.name.clone(), wrapped: BASE64_STANDARD.encode(wrapped) })
    }

    async fn unwrap(&self, id: KeyId, wrapping: &Wrapping) -> Result<Zeroizing<Vec<u8>>, Failure> {
        if wrapping.key != self.name {
            return Err(Failure::refused(format_args!("it holds another key, {}", self.name)));
        }
        let wrapped = BASE64_STANDARD.decode(&wrapping.wrapped).unwrap_or_default();
        let mut secret = Zeroizing::default();
        match stream::decrypt(self.key.content(), context(id).as_bytes(), &wrapped, &mut secret) {
            Ok(()) => Ok(secret),
            Err(_) => Err(Failure::refused("the wrapping fails authentication: it was changed")),
        }
    }
}

/// Read at each use, so that the file need not exist where it is not used.
pub(super) struct KeyFile {
    name: String,
    path: PathBuf,
}

impl KeyFile {
    pub(super) fn new(name: String, location: &str) -> Result<Self, InvalidKeyName> {
        match location.strip_prefix("//").unwrap_or(location) {
            "" => Err(InvalidKeyName::NoFile { name }),
            path => Ok(Self { name, path: path.into() }),
        }
    }

    async fn read(&self) -> Result<LocalKey, Failure> {
        let path = self.path.clone();
        let read = move || {
            let mut bytes = Zeroizing::new(Vec::with_capacity(FILE_BYTES_MAX as usize + 1));
            std::fs::File::open(path)?.take(FILE_BYTES_MAX).read_to_end(&mut bytes).map(|_| bytes)
        };
        let bytes = tokio::task::spawn_blocking(read).await.map_err(Failure::unavailable)?.map_err(Failure::refused)?;
        LocalKey::parse(&bytes).ok_or_else(|| {
            Failure::refused("it does not hold 32 bytes in base64, as `netsy keys generate` writes them")
        })
    }
}

#[async_trait]
impl WrappingKey for KeyFile {
    fn name(&self) -> &str {
        &self.name
    }

    async fn stored_name(&self) -> Option<String> {
        self.read().await.ok().map(|key| key.name)
    }

    async fn wrap(&self, id: KeyId, secret: &[u8; 32]) -> Result<Wrapping, Failure> {
        self.read().await?.wrap(id, secret).await
    }

    async fn unwrap(&self, id: KeyId, wrapping: &Wrapping) -> Result<Zeroizing<Vec<u8>>, Failure> {
        self.read().await?.unwrap(id, wrapping).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_all_zero_key_unwraps_but_does_not_wrap() {
        let zero = LocalKey::new([0; 32]);
        let data = DataKey::new([1; 32]);
        let refusal = zero.wrap(data.id(), data.secret()).await.expect_err("refused");
        assert!(refusal.reason.contains("netsy keys rewrap"), "{}", refusal.reason);
        let mut wrapped = vec![];
        stream::encrypt(zero.key.content(), context(data.id()).as_bytes(), data.secret(), &mut wrapped)
            .expect("wrapped");
        let earlier = Wrapping { key: zero.name.clone(), wrapped: BASE64_STANDARD.encode(wrapped) };
        assert_eq!(zero.unwrap(data.id(), &earlier).await.expect("unwrapped").as_slice(), data.secret());
    }

    #[test]
    fn a_key_file_survives_editors_but_not_truncation() {
        let (key, text) = LocalKey::generate().expect("a key");
        let utf16: Vec<u8> = format!("\u{feff}{}", *text).encode_utf16().flat_map(u16::to_le_bytes).collect();
        for file in [text.trim().into(), format!("\u{feff}{}\r\n", text.trim()).into_bytes(), utf16] {
            assert_eq!(LocalKey::parse(&file).expect("a key").name, key.name);
        }
        assert!([&text[4..], "", "password"].iter().all(|file| LocalKey::parse(file.as_bytes()).is_none()));
    }
}
