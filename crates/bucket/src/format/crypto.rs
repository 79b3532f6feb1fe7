//! What the cipher and the keys share: their error, and random bytes.

/// Why a key was not generated, or bytes were not encrypted.
#[derive(Debug, thiserror::Error)]
pub enum CryptoError {
    /// The system's random source failed.
    #[error("cannot generate random bytes: {0}")]
    Random(getrandom::Error),
    /// The cipher rejected its input.
    #[error("encryption failed")]
    Cipher,
}

pub(crate) fn random<const N: usize>() -> Result<[u8; N], CryptoError> {
    let mut bytes = [0; N];
    netsy_runtime::fill_random(&mut bytes).map_err(CryptoError::Random)?;
    Ok(bytes)
}
