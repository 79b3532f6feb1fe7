//! Randomness from the operating system.

use netsy_api::ids::Nonce;

/// A random token. Fails if the system's random source does.
pub(crate) fn random_128() -> Result<u128, getrandom::Error> {
    let mut bytes = [0; 16];
    netsy_runtime::fill_random(&mut bytes)?;
    Ok(u128::from_be_bytes(bytes))
}

/// A fresh nonce (R1).
pub(crate) fn nonce() -> Result<Nonce, getrandom::Error> {
    random_128().map(Nonce)
}
