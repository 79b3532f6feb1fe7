//! ring as the crypto provider of `jsonwebtoken`, whose own providers would each link a second cryptography library.

use jsonwebtoken::crypto::{CryptoProvider, JwtSigner, JwtVerifier, KeyUtils};
use jsonwebtoken::signature::{Error, Signer, Verifier};
use jsonwebtoken::{Algorithm, DecodingKey, EncodingKey};
use ring::hmac;
use ring::rand::SystemRandom;
use ring::signature::{
    self, EcdsaKeyPair, EcdsaSigningAlgorithm, Ed25519KeyPair, RsaEncoding, RsaKeyPair, UnparsedPublicKey,
    VerificationAlgorithm,
};

static RING: CryptoProvider = CryptoProvider {
    signer_factory: |algorithm, key| Ok(Box::new(Keyed(*algorithm, key.clone()))),
    verifier_factory: |algorithm, key| Ok(Box::new(Keyed(*algorithm, key.clone()))),
    // Only JSON Web Keys need them.
    key_utils: KeyUtils::new_unimplemented(),
};

/// Must precede signing and verifying. An embedding application's provider stays in place.
pub(super) fn install() {
    if CryptoProvider::try_get_default().is_none() {
        let _installed_meanwhile = RING.install_default();
    }
}

enum Scheme {
    Hmac(hmac::Algorithm),
    Rsa(&'static dyn RsaEncoding, &'static dyn VerificationAlgorithm),
    Ecdsa(&'static EcdsaSigningAlgorithm, &'static dyn VerificationAlgorithm),
    Ed25519,
}

impl Scheme {
    fn of(algorithm: Algorithm) -> Option<Self> {
        use signature::*;
        Some(match algorithm {
            Algorithm::HS256 => Self::Hmac(hmac::HMAC_SHA256),
            Algorithm::HS384 => Self::Hmac(hmac::HMAC_SHA384),
            Algorithm::HS512 => Self::Hmac(hmac::HMAC_SHA512),
            Algorithm::RS256 => Self::Rsa(&RSA_PKCS1_SHA256, &RSA_PKCS1_2048_8192_SHA256),
            Algorithm::RS384 => Self::Rsa(&RSA_PKCS1_SHA384, &RSA_PKCS1_2048_8192_SHA384),
            Algorithm::RS512 => Self::Rsa(&RSA_PKCS1_SHA512, &RSA_PKCS1_2048_8192_SHA512),
            Algorithm::PS256 => Self::Rsa(&RSA_PSS_SHA256, &RSA_PSS_2048_8192_SHA256),
            Algorithm::PS384 => Self::Rsa(&RSA_PSS_SHA384, &RSA_PSS_2048_8192_SHA384),
            Algorithm::PS512 => Self::Rsa(&RSA_PSS_SHA512, &RSA_PSS_2048_8192_SHA512),
            Algorithm::ES256 => Self::Ecdsa(&ECDSA_P256_SHA256_FIXED_SIGNING, &ECDSA_P256_SHA256_FIXED),
            Algorithm::ES384 => Self::Ecdsa(&ECDSA_P384_SHA384_FIXED_SIGNING, &ECDSA_P384_SHA384_FIXED),
            Algorithm::EdDSA => Self::Ed25519,
            _ => return None,
        })
    }

    fn sign(self, key: &[u8], message: &[u8]) -> Option<Vec<u8>> {
        let random = SystemRandom::new();
        Some(match self {
            Self::Hmac(hash) => hmac::sign(&hmac::Key::new(hash, key), message).as_ref().to_vec(),
            Self::Rsa(padding, _) => {
                let pair = RsaKeyPair::from_der(key).ok()?;
                let mut signed = vec![0; pair.public().modulus_len()];
                pair.sign(padding, &random, message, &mut signed).ok()?;
                signed
            }
            Self::Ecdsa(curve, _) => {
                let pair = EcdsaKeyPair::from_pkcs8(curve, key, &random).ok()?;
                pair.sign(&random, message).ok()?.as_ref().to_vec()
            }
            Self::Ed25519 => Ed25519KeyPair::from_pkcs8_maybe_unchecked(key).ok()?.sign(message).as_ref().to_vec(),
        })
    }

    fn verifies(self, key: &[u8], message: &[u8], signed: &[u8]) -> bool {
        let verified = match self {
            Self::Hmac(hash) => hmac::verify(&hmac::Key::new(hash, key), message, signed),
            Self::Rsa(_, algorithm) | Self::Ecdsa(_, algorithm) => {
                UnparsedPublicKey::new(algorithm, key).verify(message, signed)
            }
            Self::Ed25519 => UnparsedPublicKey::new(&signature::ED25519, key).verify(message, signed),
        };
        verified.is_ok()
    }
}

struct Keyed<Key>(Algorithm, Key);

impl Signer<Vec<u8>> for Keyed<EncodingKey> {
    fn try_sign(&self, message: &[u8]) -> Result<Vec<u8>, Error> {
        let Self(algorithm, key) = self;
        Scheme::of(*algorithm).and_then(|scheme| scheme.sign(key.as_bytes(), message)).ok_or_else(Error::new)
    }
}

impl JwtSigner for Keyed<EncodingKey> {
    fn algorithm(&self) -> Algorithm {
        self.0
    }
}

impl Verifier<Vec<u8>> for Keyed<DecodingKey> {
    fn verify(&self, message: &[u8], signed: &Vec<u8>) -> Result<(), Error> {
        let Self(algorithm, key) = self;
        // The library leaves this check to its provider. Without it, a public key could serve as an HMAC secret.
        if key.family() != algorithm.family() {
            return Err(Error::new());
        }
        match (Scheme::of(*algorithm), key.try_get_as_bytes()) {
            (Some(scheme), Ok(key)) => scheme.verifies(key, message, signed).then_some(()).ok_or_else(Error::new),
            _ => Err(Error::new()),
        }
    }
}

impl JwtVerifier for Keyed<DecodingKey> {
    fn algorithm(&self) -> Algorithm {
        self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use jsonwebtoken::crypto::{sign, verify};

    #[test]
    fn a_public_key_is_no_hmac_secret() {
        install();
        let public = [7; 32];
        let signed = sign(b"text", &EncodingKey::from_secret(&public).unwrap(), Algorithm::HS256).unwrap();
        let verifies = |key| verify(&signed, b"text", &key, Algorithm::HS256).unwrap();
        assert!(verifies(DecodingKey::from_secret(&public).unwrap()));
        assert!(!verifies(DecodingKey::from_ed_der(&public)));
    }
}
