//! Reads a private key in the forms that etcd accepts.

use super::files::PemError;
use p256::NistP256;
use p256::elliptic_curve::SecretKey;
use p256::elliptic_curve::zeroize::Zeroizing;
use p256::pkcs8::{EncodePrivateKey, PrivateKeyInfoRef};
use p384::NistP384;
use p521::NistP521;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{PrivateKeyDer, PrivatePkcs8KeyDer};
use sec1::{EcParameters, EcPrivateKey};

/// The first private key in `pem`, whichever encoding its label names. An ECDSA key is returned as PKCS #8 with its
/// public key. The error quotes nothing of the file.
pub fn private_key(pem: &[u8]) -> Result<PrivateKeyDer<'static>, PemError> {
    for section in PrivatePkcs8KeyDer::pem_slice_iter(&with_plain_labels(pem)) {
        let section = Zeroizing::new(section?);
        if let Ok(key) = PrivateKeyDer::try_from(section.secret_pkcs8_der()) {
            return Ok(with_public_key(&key).unwrap_or_else(|| key.clone_key()));
        }
    }
    Err(PemError::NoKey)
}

/// Changes every label that ends in `PRIVATE KEY` to just that, because the parser skips labels that it does not know.
fn with_plain_labels(pem: &[u8]) -> Zeroizing<Vec<u8>> {
    let mut plain = Zeroizing::new(Vec::with_capacity(pem.len()));
    for line in pem.split_inclusive(|byte| matches!(byte, b'\n' | b'\r')) {
        let is_for_key = line.trim_ascii_end().ends_with(b" PRIVATE KEY-----");
        // With more dashes, it is a whole section that has lost its line breaks.
        let is_one_boundary = line.windows(5).filter(|part| part == b"-----").count() == 2;
        let start = [&b"-----BEGIN "[..], b"-----END "].into_iter().find(|start| line.starts_with(start));
        match start {
            Some(start) if is_for_key && is_one_boundary => plain.extend([start, b"PRIVATE KEY-----\n"].concat()),
            _ => plain.extend(line),
        }
    }
    plain
}

/// ring requires an uncompressed public key, which is optional, and a scalar of exactly the curve's size.
fn with_public_key(key: &PrivateKeyDer<'_>) -> Option<PrivateKeyDer<'static>> {
    let mut parsed = match key {
        PrivateKeyDer::Pkcs8(_) => {
            let info = PrivateKeyInfoRef::try_from(key.secret_der()).ok()?;
            let curve = EcParameters::NamedCurve(info.algorithm.parameters_oid().ok()?);
            EcPrivateKey { parameters: Some(curve), ..EcPrivateKey::try_from(info.private_key.as_bytes()).ok()? }
        }
        _ => EcPrivateKey::try_from(key.secret_der()).ok()?,
    };
    while let [0, rest @ ..] = parsed.private_key {
        parsed.private_key = rest;
    }

    let encoded = SecretKey::<NistP256>::try_from(parsed.clone())
        .map(|secret| secret.to_pkcs8_der())
        .or_else(|_| SecretKey::<NistP384>::try_from(parsed.clone()).map(|secret| secret.to_pkcs8_der()))
        .or_else(|_| SecretKey::<NistP521>::try_from(parsed).map(|secret| secret.to_pkcs8_der()));
    Some(PrivateKeyDer::Pkcs8(encoded.ok()?.ok()?.as_bytes().to_vec().into()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tls::provider::provider;
    use p256::pkcs8::der::Encode;
    use p256::pkcs8::der::asn1::OctetStringRef;
    use p256::pkcs8::{AlgorithmIdentifierRef, AssociatedOid, ObjectIdentifier};

    const LABELS: [&str; 5] =
        ["PRIVATE KEY", "EC PRIVATE KEY", "RSA PRIVATE KEY", "ECDSA PRIVATE KEY", "ED25519 PRIVATE KEY"];

    fn section(label: &str, der: &[u8]) -> String {
        pem::encode(&pem::Pem::new(label, der))
    }

    /// The public key with which a handshake would be signed.
    fn loaded(file: &str) -> Result<Vec<u8>, Box<dyn std::error::Error>> {
        let key = provider().key_provider.load_private_key(private_key(file.as_bytes())?);
        Ok(key?.public_key().expect("a public key").to_vec())
    }

    /// One key in SEC 1 and in PKCS #8.
    fn encodings(curve: ObjectIdentifier, private_key: &[u8], public_key: Option<&[u8]>) -> [Vec<u8>; 2] {
        let sec1 = |parameters| EcPrivateKey { private_key, parameters, public_key }.to_der().unwrap();
        let algorithm =
            AlgorithmIdentifierRef { oid: p256::elliptic_curve::ALGORITHM_OID, parameters: Some((&curve).into()) };
        let pkcs8 = PrivateKeyInfoRef::new(algorithm, OctetStringRef::new(&sec1(None)).unwrap()).to_der().unwrap();
        [sec1(Some(EcParameters::NamedCurve(curve))), pkcs8]
    }

    #[test]
    fn every_label_encoding_and_padding_gives_the_same_ecdsa_key() {
        // A scalar one byte short of the curve's size, so that it can be written with too few zeros.
        let scalar = |size: usize| vec![7; size - 1];
        let p256 = *p256::ecdsa::SigningKey::from_slice(&scalar(32)).unwrap().verifying_key();
        let p384 = *p384::ecdsa::SigningKey::from_slice(&scalar(48)).unwrap().verifying_key();
        let p521 = *p521::ecdsa::SigningKey::from_slice(&scalar(66)).unwrap().verifying_key();
        for (curve, size, [full, compressed]) in [
            (NistP256::OID, 32, [false, true].map(|compress| p256.to_sec1_point(compress).as_bytes().to_vec())),
            (NistP384::OID, 48, [false, true].map(|compress| p384.to_sec1_point(compress).as_bytes().to_vec())),
            (NistP521::OID, 66, [false, true].map(|compress| p521.to_sec1_point(compress).as_bytes().to_vec())),
        ] {
            for (zeros, label) in (0..3).cycle().zip(LABELS) {
                let padded = [vec![0; zeros], scalar(size)].concat();
                for public in [Some(&full[..]), Some(&compressed[..]), None] {
                    for der in encodings(curve, &padded, public) {
                        let file = section(label, &der);
                        assert!(loaded(&file).expect(&file).ends_with(&full), "{file}");
                    }
                }
            }
        }
    }

    #[test]
    fn a_key_is_found_under_any_label_and_behind_other_sections() {
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ED25519).unwrap();
        let others = section("EC PARAMETERS", b"\x06\x01\x2a") + &section("ENCRYPTED PRIVATE KEY", b"\x30\x02\x30\x00");
        for label in LABELS {
            let file = format!("Bag Attributes\n{others}{}", section(label, key.serialized_der()));
            for file in [file.replace("\r\n", "\n"), file] {
                assert!(loaded(&file).expect(&file).ends_with(key.public_key_raw()), "{file}");
            }
        }
    }

    #[test]
    fn an_unusable_key_is_refused_with_a_remedy_and_is_not_quoted() {
        let [secp256k1, _] = encodings(ObjectIdentifier::new_unwrap("1.3.132.0.10"), &[7; 32], None);
        let [valid, _] = encodings(NistP256::OID, &[7; 32], None);
        for (file, remedy) in [
            (section("EC PRIVATE KEY", &secp256k1), "use ECDSA (P-256"),
            (section("ENCRYPTED PRIVATE KEY", b"\x30\x02\x30\x00"), "provide an unencrypted key"),
            (section("PUBLIC KEY", &valid), "provide an unencrypted key"),
            (section("EC PRIVATE KEY", &valid).replace("\r\n", " "), "restore the file's line breaks"),
        ] {
            let error = loaded(&file).unwrap_err().to_string();
            assert!(error.contains(remedy) && !error.contains("BwcH"), "{error}");
        }
    }
}
