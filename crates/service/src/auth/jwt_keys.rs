//! Reads the keys that sign and verify tokens.

use jsonwebtoken::{Algorithm, DecodingKey, EncodingKey};
use ring::rand::SystemRandom;
use ring::signature::{self, EcdsaKeyPair, Ed25519KeyPair, KeyPair, RsaKeyPair};
use rustls::pki_types::PrivateKeyDer;
use rustls::pki_types::pem::PemObject;

/// The AlgorithmIdentifiers of RFC 5480: id-ecPublicKey with the named curve.
const P256: &[u8] = b"\x30\x13\x06\x07\x2a\x86\x48\xce\x3d\x02\x01\x06\x08\x2a\x86\x48\xce\x3d\x03\x01\x07";
const P384: &[u8] = b"\x30\x10\x06\x07\x2a\x86\x48\xce\x3d\x02\x01\x06\x05\x2b\x81\x04\x00\x22";

/// Takes PKCS #8, PKCS #1 or SEC 1. `None` if `pem` has no key for `algorithm`.
pub(super) fn pair(algorithm: Algorithm, pem: &[u8]) -> Option<(EncodingKey, DecodingKey)> {
    let key = PrivateKeyDer::from_pem_slice(pem).ok()?;
    let der = key.secret_der();
    let elliptic = |curve, scheme| {
        let pkcs8 = if matches!(key, PrivateKeyDer::Sec1(_)) { wrap_sec1(curve, der)? } else { der.to_vec() };
        let pair = EcdsaKeyPair::from_pkcs8(scheme, &pkcs8, &SystemRandom::new()).ok()?;
        Some((EncodingKey::from_ec_der(&pkcs8), DecodingKey::from_ec_der(pair.public_key().as_ref())))
    };
    match algorithm {
        Algorithm::ES256 => elliptic(P256, &signature::ECDSA_P256_SHA256_FIXED_SIGNING),
        Algorithm::ES384 => elliptic(P384, &signature::ECDSA_P384_SHA384_FIXED_SIGNING),
        Algorithm::EdDSA => {
            let pair = Ed25519KeyPair::from_pkcs8_maybe_unchecked(der).ok()?;
            Some((EncodingKey::from_ed_der(der), DecodingKey::from_ed_der(pair.public_key().as_ref())))
        }
        _ => {
            let pair = RsaKeyPair::from_pkcs8(der).or_else(|_| RsaKeyPair::from_der(der)).ok()?;
            Some((EncodingKey::from_rsa_pem(pem).ok()?, DecodingKey::from_rsa_der(pair.public_key().as_ref())))
        }
    }
}

/// Takes a public key or a certificate.
pub(super) fn public_key(algorithm: Algorithm, pem: &[u8]) -> Option<DecodingKey> {
    match algorithm {
        Algorithm::ES256 | Algorithm::ES384 => DecodingKey::from_ec_pem(pem).ok(),
        Algorithm::EdDSA => DecodingKey::from_ed_pem(pem).ok(),
        _ => DecodingKey::from_rsa_pem(pem).ok(),
    }
}

/// A PrivateKeyInfo (RFC 5208) of version 0 around an ECPrivateKey.
fn wrap_sec1(curve: &[u8], sec1: &[u8]) -> Option<Vec<u8>> {
    let element = |tag: u8, content: &[u8]| {
        let length = u8::try_from(content.len()).ok()?;
        let header = if length < 0x80 { vec![tag, length] } else { vec![tag, 0x81, length] };
        Some([&header, content].concat())
    };
    element(0x30, &[&b"\x02\x01\x00"[..], curve, &element(0x04, sec1)?].concat())
}

#[cfg(test)]
mod tests {
    use super::*;
    use base64::Engine;

    #[test]
    fn a_sec1_key_signs_for_the_public_key_of_its_pkcs8_form() {
        for (algorithm, generated, curve) in [
            (Algorithm::ES256, &rcgen::PKCS_ECDSA_P256_SHA256, P256),
            (Algorithm::ES384, &rcgen::PKCS_ECDSA_P384_SHA384, P384),
        ] {
            let key = rcgen::KeyPair::generate_for(generated).expect("a key");
            let pkcs8 = key.serialize_der();
            let octets =
                &pkcs8[pkcs8.windows(curve.len()).position(|part| part == curve).expect("the curve") + curve.len()..];
            let sec1 = base64::prelude::BASE64_STANDARD.encode(&octets[if octets[1] == 0x81 { 3 } else { 2 }..]);
            let pem = format!("-----BEGIN EC PRIVATE KEY-----\n{sec1}\n-----END EC PRIVATE KEY-----\n");
            let (private, derived) = pair(algorithm, pem.as_bytes()).expect("a key");
            let signed = jsonwebtoken::crypto::sign(b"text", &private, algorithm).expect("signed");
            for public in [derived, DecodingKey::from_ec_pem(key.public_key_pem().as_bytes()).expect("a key")] {
                assert!(jsonwebtoken::crypto::verify(&signed, b"text", &public, algorithm).expect("checked"));
            }
        }
    }
}
