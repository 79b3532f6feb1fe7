//! Tokens with the sign method ES512 (RFC 7518, section 3.4), which `jsonwebtoken` and ring lack.

use super::jwt_keys::elliptic_point;
use base64::prelude::{BASE64_URL_SAFE_NO_PAD as BASE64, Engine};
use netsy_net::tls::private_key;
use p521::ecdsa::signature::{Signer, Verifier};
use p521::ecdsa::{Signature, SigningKey, VerifyingKey};
use serde::de::DeserializeOwned;
use serde_json::Value;

pub(super) const METHOD: &str = "ES512";

/// Takes PKCS #8 or SEC 1.
pub(super) fn pair(pem: &[u8]) -> Option<(SigningKey, VerifyingKey)> {
    let private: SigningKey = p521::SecretKey::from_der(private_key(pem).ok()?.secret_der()).ok()?.into();
    let public = *private.verifying_key();
    Some((private, public))
}

/// Takes a public key or a certificate.
pub(super) fn public_key(pem: &[u8]) -> Option<VerifyingKey> {
    VerifyingKey::from_sec1_bytes(&elliptic_point(pem)?).ok()
}

pub(super) fn sign(claims: &impl serde::Serialize, key: &SigningKey) -> Option<String> {
    let header = BASE64.encode(format!(r#"{{"alg":"{METHOD}","typ":"JWT"}}"#));
    let message = format!("{header}.{}", BASE64.encode(serde_json::to_vec(claims).ok()?));
    let signature: Signature = key.try_sign(message.as_bytes()).ok()?;
    Some(format!("{message}.{}", BASE64.encode(signature.to_bytes())))
}

/// Checks the algorithm and the signature, and returns the claims.
pub(super) fn verify<T: DeserializeOwned>(token: &str, key: &VerifyingKey) -> Option<T> {
    let (message, signature) = token.rsplit_once('.')?;
    let (header, claims) = message.split_once('.')?;
    (decode::<Value>(header)?["alg"] == METHOD).then_some(())?;
    key.verify(message.as_bytes(), &Signature::from_slice(&BASE64.decode(signature).ok()?).ok()?).ok()?;
    decode(claims)
}

fn decode<T: DeserializeOwned>(part: &str) -> Option<T> {
    serde_json::from_slice(&BASE64.decode(part).ok()?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::auth::jwt::Claims;
    use serde_json::json;

    /// An ECPrivateKey (RFC 5915) whose scalar is `byte` repeated.
    fn key(byte: u8) -> (SigningKey, VerifyingKey) {
        let der =
            [&b"\x30\x50\x02\x01\x01\x04\x42\x00"[..], &[byte; 65], b"\xa0\x07\x06\x05\x2b\x81\x04\x00\x23"].concat();
        let text = base64::prelude::BASE64_STANDARD.encode(der);
        pair(format!("-----BEGIN EC PRIVATE KEY-----\n{text}\n-----END EC PRIVATE KEY-----\n").as_bytes())
            .expect("a key")
    }

    #[test]
    fn the_public_key_is_read_from_pem() {
        // A SubjectPublicKeyInfo (RFC 5480) up to the point.
        let prefix =
            b"\x30\x81\x9b\x30\x10\x06\x07\x2a\x86\x48\xce\x3d\x02\x01\x06\x05\x2b\x81\x04\x00\x23\x03\x81\x86\x00";
        let public = key(1).1;
        let text = base64::prelude::BASE64_STANDARD.encode([prefix, public.to_sec1_point(false).as_bytes()].concat());
        let pem = format!("-----BEGIN PUBLIC KEY-----\n{text}\n-----END PUBLIC KEY-----\n");
        assert_eq!(public_key(pem.as_bytes()), Some(public));
    }

    #[test]
    fn only_a_token_of_this_key_and_method_is_accepted() {
        let verify = verify::<Claims>;
        let (private, public) = key(1);
        let token = |nbf: u64| sign(&json!({"username": "a", "revision": 2, "nbf": nbf}), &private).expect("signed");
        assert_eq!(
            verify(&token(0), &public),
            Some(Claims { username: "a".into(), revision: 2, exp: None, jti: None })
        );
        assert_eq!(verify(&token(0), &key(2).1), None);

        let valid = token(0);
        let other = token(1);
        let valid: Vec<_> = valid.split('.').collect();
        let other: Vec<_> = other.split('.').collect();
        assert_eq!(verify(&[valid[0], other[1], valid[2]].join("."), &public), None);
        let message = format!("{}.{}", BASE64.encode(r#"{"alg":"ES256"}"#), valid[1]);
        let signature: Signature = private.sign(message.as_bytes());
        assert_eq!(verify(&format!("{message}.{}", BASE64.encode(signature.to_bytes())), &public), None);
    }
}
