//! The rustls crypto provider: ring, plus the ECDSA variants that etcd accepts and ring lacks.

use super::p521_key::P521Key;
use p521::ecdsa::signature::hazmat::PrehashVerifier;
use ring::digest::{self, SHA256, SHA384, SHA512};
use rustls::crypto::{CryptoProvider, KeyProvider, WebPkiSupportedAlgorithms};
use rustls::pki_types::{AlgorithmIdentifier, InvalidSignature, PrivateKeyDer, SignatureVerificationAlgorithm, alg_id};
use rustls::sign::SigningKey;
use rustls::{Error, SignatureScheme};
use std::sync::{Arc, LazyLock};

type Algorithm = &'static dyn SignatureVerificationAlgorithm;

static P256_SHA512: Algorithm = &Ecdsa { curve: Curve::P256, hash: &SHA512, id: alg_id::ECDSA_SHA512 };
static P384_SHA512: Algorithm = &Ecdsa { curve: Curve::P384, hash: &SHA512, id: alg_id::ECDSA_SHA512 };
static P521_SHA256: Algorithm = &Ecdsa { curve: Curve::P521, hash: &SHA256, id: alg_id::ECDSA_SHA256 };
static P521_SHA384: Algorithm = &Ecdsa { curve: Curve::P521, hash: &SHA384, id: alg_id::ECDSA_SHA384 };
static P521_SHA512: Algorithm = &Ecdsa { curve: Curve::P521, hash: &SHA512, id: alg_id::ECDSA_SHA512 };

/// The provider for all connections of clients, operators and peers.
pub fn provider() -> Arc<CryptoProvider> {
    static PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| {
        #[expect(
            deprecated,
            reason = "the provider with post-quantum key exchange is a second cryptography library to build"
        )]
        let ring = rustls::crypto::ring::default_provider();
        let signature_verification_algorithms = extend(ring.signature_verification_algorithms);
        Arc::new(CryptoProvider { signature_verification_algorithms, key_provider: &Keys, ..ring })
    });
    PROVIDER.clone()
}

/// Leaks the tables, because rustls requires static ones. Runs once.
fn extend(ring: WebPkiSupportedAlgorithms) -> WebPkiSupportedAlgorithms {
    let all = [ring.all, &[P256_SHA512, P384_SHA512, P521_SHA256, P521_SHA384, P521_SHA512]].concat();
    let mut mapping = ring.mapping.to_vec();
    mapping.push((SignatureScheme::ECDSA_NISTP521_SHA512, &[]));
    for (scheme, algorithms) in &mut mapping {
        // TLS 1.3 uses only a scheme's first algorithm. In TLS 1.2 a scheme fixes the hash but not the curve.
        let added: &[Algorithm] = match scheme {
            SignatureScheme::ECDSA_NISTP256_SHA256 => &[P521_SHA256],
            SignatureScheme::ECDSA_NISTP384_SHA384 => &[P521_SHA384],
            SignatureScheme::ECDSA_NISTP521_SHA512 => &[P521_SHA512, P384_SHA512, P256_SHA512],
            _ => continue,
        };
        *algorithms = [*algorithms, added].concat().leak();
    }
    WebPkiSupportedAlgorithms { all: all.leak(), mapping: mapping.leak() }
}

#[derive(Debug)]
enum Curve {
    P256,
    P384,
    P521,
}

#[derive(Debug)]
struct Ecdsa {
    curve: Curve,
    hash: &'static digest::Algorithm,
    id: AlgorithmIdentifier,
}

impl Curve {
    fn verify(&self, key: &[u8], hash: &[u8], signature: &[u8]) -> Result<(), p521::ecdsa::Error> {
        match self {
            Self::P256 => p256::ecdsa::VerifyingKey::from_sec1_bytes(key)?
                .verify_prehash(hash, &p256::ecdsa::Signature::from_der(signature)?),
            Self::P384 => p384::ecdsa::VerifyingKey::from_sec1_bytes(key)?
                .verify_prehash(hash, &p384::ecdsa::Signature::from_der(signature)?),
            Self::P521 => p521::ecdsa::VerifyingKey::from_sec1_bytes(key)?
                .verify_prehash(hash, &p521::ecdsa::Signature::from_der(signature)?),
        }
    }
}

impl SignatureVerificationAlgorithm for Ecdsa {
    fn verify_signature(&self, public_key: &[u8], message: &[u8], signature: &[u8]) -> Result<(), InvalidSignature> {
        self.curve
            .verify(public_key, digest::digest(self.hash, message).as_ref(), signature)
            .map_err(|_| InvalidSignature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        match self.curve {
            Curve::P256 => alg_id::ECDSA_P256,
            Curve::P384 => alg_id::ECDSA_P384,
            Curve::P521 => alg_id::ECDSA_P521,
        }
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.id
    }
}

#[derive(Debug)]
struct Keys;

impl KeyProvider for Keys {
    fn load_private_key(&self, der: PrivateKeyDer<'static>) -> Result<Arc<dyn SigningKey>, Error> {
        let der = p521::elliptic_curve::zeroize::Zeroizing::new(der);
        rustls::crypto::ring::sign::any_supported_type(&der).or_else(|_| match P521Key::from_der(der.secret_der()) {
            Some(key) => Ok(Arc::new(key) as Arc<dyn SigningKey>),
            None => Err(Error::General(
                "unsupported private key: use ECDSA (P-256, P-384 or P-521), Ed25519, or RSA of 2048, 3072 or 4096 bits".into(),
            )),
        })
    }
}
