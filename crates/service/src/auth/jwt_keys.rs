//! Reads the keys that sign and verify tokens. As in etcd, a PEM label need not name the right encoding.

use jsonwebtoken::{Algorithm, DecodingKey, EncodingKey};
use netsy_net::tls::private_key;
use p521::pkcs8::PrivateKeyInfoRef;
use ring::rand::SystemRandom;
use ring::signature::{self, EcdsaKeyPair, Ed25519KeyPair, KeyPair, RsaKeyPair};
use x509_parser::oid_registry::{OID_KEY_TYPE_EC_PUBLIC_KEY, OID_PKCS1_RSAENCRYPTION, OID_SIG_ED25519, Oid};
use x509_parser::prelude::{FromDer, SubjectPublicKeyInfo, X509Certificate};
use x509_parser::public_key::RSAPublicKey;

/// Takes PKCS #8, PKCS #1 or SEC 1. `None` if `pem` has no key for `algorithm`.
pub(super) fn pair(algorithm: Algorithm, pem: &[u8]) -> Option<(EncodingKey, DecodingKey)> {
    let key = private_key(pem).ok()?;
    let der = key.secret_der();
    let elliptic = |scheme| {
        let pair = EcdsaKeyPair::from_pkcs8(scheme, der, &SystemRandom::new()).ok()?;
        Some((EncodingKey::from_ec_der(der), DecodingKey::from_ec_der(pair.public_key().as_ref())))
    };
    match algorithm {
        Algorithm::ES256 => elliptic(&signature::ECDSA_P256_SHA256_FIXED_SIGNING),
        Algorithm::ES384 => elliptic(&signature::ECDSA_P384_SHA384_FIXED_SIGNING),
        Algorithm::EdDSA => {
            let pair = Ed25519KeyPair::from_pkcs8_maybe_unchecked(der).ok()?;
            Some((EncodingKey::from_ed_der(der), DecodingKey::from_ed_der(pair.public_key().as_ref())))
        }
        _ => {
            let pkcs1 = PrivateKeyInfoRef::try_from(der).map_or(der, |info| info.private_key.as_bytes());
            let pair = RsaKeyPair::from_der(pkcs1).ok()?;
            Some((EncodingKey::from_rsa_der(pkcs1), DecodingKey::from_rsa_der(pair.public_key().as_ref())))
        }
    }
}

/// Takes a public key or a certificate.
pub(super) fn public_key(algorithm: Algorithm, pem: &[u8]) -> Option<DecodingKey> {
    Some(match algorithm {
        Algorithm::ES256 | Algorithm::ES384 => DecodingKey::from_ec_der(&elliptic_point(pem)?),
        Algorithm::EdDSA => DecodingKey::from_ed_der(&bare_key(pem, &OID_SIG_ED25519)?),
        _ => DecodingKey::from_rsa_der(&bare_key(pem, &OID_PKCS1_RSAENCRYPTION)?),
    })
}

pub(super) fn elliptic_point(pem: &[u8]) -> Option<Vec<u8>> {
    bare_key(pem, &OID_KEY_TYPE_EC_PUBLIC_KEY)
}

/// The first public key of this `kind`, without the identifier of its algorithm.
fn bare_key(pem: &[u8], kind: &Oid<'_>) -> Option<Vec<u8>> {
    pem::parse_many(pem).ok()?.iter().find_map(|section| {
        let der = section.contents();
        if RSAPublicKey::from_der(der).is_ok() {
            return (*kind == OID_PKCS1_RSAENCRYPTION && !section.tag().ends_with("PRIVATE KEY")).then(|| der.to_vec());
        }
        let info = match X509Certificate::from_der(der) {
            Ok((_, certificate)) => certificate.tbs_certificate.subject_pki,
            Err(_) => SubjectPublicKeyInfo::from_der(der).ok()?.1,
        };
        (info.algorithm.algorithm == *kind).then(|| info.subject_public_key.data.to_vec())
    })
}
