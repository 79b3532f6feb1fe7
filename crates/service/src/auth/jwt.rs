//! The keys and options of `--auth-token jwt,…`.

use super::{es512, jwt_crypto, jwt_keys};
use jiff::SpanRelativeTo;
use jiff::fmt::friendly::SpanParser;
use jsonwebtoken::{Algorithm, DecodingKey, EncodingKey, Header, Validation};
use p521::ecdsa::{SigningKey, VerifyingKey};
use serde::{Deserialize, Deserializer, Serialize};
use std::path::PathBuf;
use std::time::Duration;

/// The claims of etcd's tokens.
#[derive(Debug, Deserialize, PartialEq, Serialize)]
pub(super) struct Claims {
    pub(super) username: String,
    /// The auth revision when it was issued.
    #[serde(deserialize_with = "whole_number")]
    pub(super) revision: u64,
    /// Unix seconds. For a simple token, seconds on the clock of its key.
    #[serde(default, deserialize_with = "whole_seconds")]
    pub(super) exp: Option<u64>,
    /// Makes a simple token unique, so that using one extends no other. It is never read.
    #[serde(skip_deserializing, skip_serializing_if = "Option::is_none")]
    pub(super) jti: Option<String>,
}

/// The claims of a token that is verified.
#[derive(Deserialize)]
struct Received {
    #[serde(flatten)]
    claims: Claims,
    /// Unix seconds. If it is present, it must be a number.
    #[serde(default, deserialize_with = "whole_number")]
    nbf: u64,
}

/// etcd reads every number of a token as a float.
fn whole_number<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
    Ok(f64::deserialize(deserializer)? as u64)
}

/// Many libraries write times with a fraction.
fn whole_seconds<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<u64>, D::Error> {
    Ok(Option::<f64>::deserialize(deserializer)?.map(|seconds| seconds as u64))
}

/// `None` unless `text` is a duration of at least a second. Months and years have no fixed length.
fn parse_ttl(text: &str) -> Option<Duration> {
    let span = SpanParser::new().parse_span(text).ok()?;
    let signed = span.to_duration(SpanRelativeTo::days_are_24_hours()).ok()?;
    let ttl = Duration::try_from(signed).ok()?;
    (1..=u64::from(u32::MAX)).contains(&ttl.as_secs()).then_some(ttl)
}

/// Why the options or their keys cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum JwtError {
    #[error("{option}: {error}")]
    Unreadable { option: String, error: std::io::Error },
    #[error("{option}: write a duration of at least a second, like 10m")]
    Ttl { option: String },
    #[error("{0:?} is not one of pub-key=, priv-key=, sign-method= and ttl=")]
    UnknownOption(String),
    #[error("sign-method={0}: use EdDSA, or RS, PS, ES or HS with 256, 384 or 512, like RS256")]
    UnknownMethod(String),
    #[error("priv-key= must name a file that holds the secret")]
    NoSecret,
    #[error("pub-key= and priv-key= are missing: name at least one key, in PEM")]
    NoKey,
    #[error("pub-key= holds no public key for {method} in PEM")]
    PublicKey { method: String },
    #[error("priv-key= holds no unencrypted key for {method} in PEM (RSA: 2048 to 4096 bits)")]
    PrivateKey { method: String },
    #[error("pub-key= and priv-key= are not a key pair for {method}")]
    NotPair { method: String },
}

/// Signs and verifies tokens.
pub(super) struct Jwt {
    keys: Keys,
    pub(super) ttl: Duration,
}

/// Without a private key, tokens are issued elsewhere.
enum Keys {
    Usual(Algorithm, Option<EncodingKey>, DecodingKey),
    Es512(Box<(Option<SigningKey>, VerifyingKey)>),
}

impl Jwt {
    /// `None` if the secret is empty.
    pub(super) fn with_secret(algorithm: Algorithm, secret: &[u8], ttl: Duration) -> Option<Self> {
        let private = EncodingKey::from_secret(secret).ok()?;
        let public = DecodingKey::from_secret(secret).ok()?;
        Some(Self { keys: Keys::Usual(algorithm, Some(private), public), ttl })
    }

    /// Only verifies.
    pub(super) fn with_ed25519(public_key: &[u8]) -> Self {
        Self { keys: Keys::Usual(Algorithm::EdDSA, None, DecodingKey::from_ed_der(public_key)), ttl: Duration::ZERO }
    }

    /// Parses `pub-key=FILE,priv-key=FILE,sign-method=NAME,ttl=DURATION`, reads the files, and adds their paths to `files`.
    pub(super) fn load(options: &str, files: &mut Vec<PathBuf>) -> Result<Self, JwtError> {
        let mut public = None;
        let mut private = None;
        let mut method = "";
        let mut ttl = Duration::from_secs(300);
        for option in options.split(',').filter(|option| !option.is_empty()) {
            let mut read = |path: &str| {
                files.push(path.into());
                std::fs::read(path).map(Some).map_err(|error| JwtError::Unreadable { option: option.into(), error })
            };
            match option.split_once('=') {
                Some(("pub-key", path)) => public = read(path)?,
                Some(("priv-key", path)) => private = read(path)?,
                Some(("sign-method", name)) => method = name,
                Some(("ttl", text)) => {
                    ttl = parse_ttl(text).ok_or_else(|| JwtError::Ttl { option: option.into() })?;
                }
                _ => return Err(JwtError::UnknownOption(option.into())),
            }
        }

        let has_private = private.is_some();
        // Without `pub-key`, `choose` derives the public key from the private key. Without `priv-key`, tokens can only
        // be verified.
        let keys = match method.parse() {
            Ok(algorithm @ (Algorithm::HS256 | Algorithm::HS384 | Algorithm::HS512)) => {
                let jwt = private.and_then(|secret| Self::with_secret(algorithm, &secret, ttl));
                return jwt.ok_or(JwtError::NoSecret);
            }
            Ok(algorithm) => {
                let public = public.map(|pem| jwt_keys::public_key(algorithm, &pem));
                let (private, public) = choose(method, private.map(|pem| jwt_keys::pair(algorithm, &pem)), public)?;
                Keys::Usual(algorithm, private, public)
            }
            Err(_) if method == es512::METHOD => {
                let public = public.as_deref().map(es512::public_key);
                Keys::Es512(Box::new(choose(method, private.as_deref().map(es512::pair), public)?))
            }
            Err(_) => return Err(JwtError::UnknownMethod(method.into())),
        };

        let jwt = Self { keys, ttl };
        let probe = Claims { username: String::new(), revision: 0, exp: None, jti: None };
        if has_private && jwt.sign(&probe).and_then(|token| jwt.verify(&token)).is_none() {
            return Err(JwtError::NotPair { method: method.into() });
        }
        Ok(jwt)
    }

    /// `None` without a usable private key.
    pub(super) fn sign(&self, claims: &impl Serialize) -> Option<String> {
        match &self.keys {
            Keys::Usual(algorithm, private, _) => {
                jwt_crypto::install();
                jsonwebtoken::encode(&Header::new(*algorithm), claims, private.as_ref()?).ok()
            }
            Keys::Es512(keys) => es512::sign(claims, keys.0.as_ref()?),
        }
    }

    /// Checks the algorithm, the signature and `nbf`. The caller checks the expiry.
    pub(super) fn verify(&self, token: &str) -> Option<Claims> {
        let received: Received = match &self.keys {
            Keys::Usual(algorithm, _, public) => {
                let mut validation = Validation::new(*algorithm);
                validation.required_spec_claims.clear();
                validation.validate_exp = false;
                validation.validate_aud = false;
                jwt_crypto::install();
                jsonwebtoken::decode(token, public, &validation).ok()?.claims
            }
            Keys::Es512(keys) => es512::verify(token, &keys.1)?,
        };
        (received.nbf <= netsy_runtime::unix_time().as_secs()).then_some(received.claims)
    }
}

/// The keys to use. An argument is `None` if its option is not set, and `Some(None)` if its file has no usable key.
fn choose<Private, Public>(
    method: &str,
    pair: Option<Option<(Private, Public)>>,
    public: Option<Option<Public>>,
) -> Result<(Option<Private>, Public), JwtError> {
    let public = public.map(|key| key.ok_or_else(|| JwtError::PublicKey { method: method.into() }));
    let pair = pair.map(|pair| pair.ok_or_else(|| JwtError::PrivateKey { method: method.into() }));
    let public = public.transpose()?;
    let (private, derived) = pair.transpose()?.unzip();
    Ok((private, public.or(derived).ok_or(JwtError::NoKey)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_checked_when_they_are_loaded() {
        let directory = tempfile::tempdir().expect("a directory");
        let pair = |name: &str, algorithm| {
            let key = rcgen::KeyPair::generate_for(algorithm).expect("a key");
            let public = directory.path().join(format!("{name}.pub"));
            let private = directory.path().join(name);
            std::fs::write(&public, key.public_key_pem()).expect("written");
            std::fs::write(&private, key.serialize_pem()).expect("written");
            (format!("pub-key={}", public.display()), format!("priv-key={}", private.display()))
        };
        let ec = pair("ec", &rcgen::PKCS_ECDSA_P256_SHA256);
        let other = pair("other", &rcgen::PKCS_ECDSA_P256_SHA256);
        let ed = pair("ed", &rcgen::PKCS_ED25519);
        let claims = Claims { username: "alice".into(), revision: 7, exp: Some(9), jti: None };
        let load = |options: &[&str]| Jwt::load(&options.join(","), &mut vec![]);
        let signer = load(&[&ec.0, &ec.1, "sign-method=ES256", "ttl=1h30m"]).expect("valid");
        let token = signer.sign(&claims).expect("signed");
        assert_eq!(signer.ttl.as_secs(), 5_400);
        let verifier = load(&[&ec.0, "sign-method=ES256"]).expect("verify only");
        assert_eq!((verifier.sign(&claims), verifier.verify(&token)), (None, Some(claims)));
        for options in
            [&[&*other.0, "sign-method=ES256"][..], &[&ed.0, &ed.1, "sign-method=EdDSA"], &[&ec.1, "sign-method=HS256"]]
        {
            assert_eq!(load(options).expect("valid").verify(&token), None, "{options:?}");
        }
        assert!(load(&[&ec.1, "sign-method=ES256"]).expect("the public key is derived").verify(&token).is_some());
        load(&[&ed.1, "sign-method=EdDSA"]).expect("the public key is derived");
        for (options, complaint) in [
            (&[&*ec.0, &other.1, "sign-method=ES256"][..], "not a key pair"),
            (&[&ec.0, &ec.1, "sign-method=RS256"], "no public key for RS256"),
            (&[&ec.0, "sign-method=ES512"], "no public key for ES512"),
            (&[&ec.1, "sign-method=ES512"], "no unencrypted key for ES512"),
            (&[&ec.0, "sign-method=none"], "sign-method=none"),
            (&["sign-method=ES256"], "are missing"),
            (&[&ed.1, "sign-method=ES256"], "no unencrypted key for ES256"),
            (&[&ec.0, "sign-method=ES256", "ttl=soon"], "ttl=soon"),
            (&[&ec.0, "sign-method=ES256", "ttl=1M"], "ttl=1M"),
            (&[&ec.0, "sign-method=ES256", "key=x"], "key=x"),
        ] {
            let error = load(options).err().expect("refused").to_string();
            assert!(error.contains(complaint), "{error}");
        }
    }

    /// Keys and tokens that another implementation made.
    fn fixture(name: &str) -> String {
        format!("{}/tests/fixtures/jwt/{name}", env!("CARGO_MANIFEST_DIR"))
    }

    fn load(method: &str, option: &str, file: &str) -> Result<Jwt, JwtError> {
        Jwt::load(&format!("sign-method={method},{option}={file}"), &mut vec![])
    }

    #[test]
    fn every_method_verifies_tokens_of_openssl_and_its_own() {
        let claims = || Claims { username: "alice".into(), revision: 7, exp: None, jti: None };
        let tokens = std::fs::read_to_string(fixture("tokens")).expect("read");
        assert_eq!(tokens.lines().count(), 13);
        for line in tokens.lines() {
            let [method, key, token] = line.split(' ').collect::<Vec<_>>()[..] else { panic!("{line}") };
            let signer = load(method, "priv-key", &fixture(&format!("{key}.key"))).expect(method);
            let own = signer.sign(&claims()).expect(method);
            let mut verifiers = vec![signer];
            if key != "hmac" {
                verifiers.push(load(method, "pub-key", &fixture(&format!("{key}.pub"))).expect(method));
            }
            let (_, signature) = token.rsplit_once('.').expect("a signature");
            let (other_message, _) = own.rsplit_once('.').expect("a signature");
            for verifier in verifiers {
                assert_eq!(verifier.verify(token), Some(claims()), "{method}");
                assert_eq!(verifier.verify(&own), Some(claims()), "{method}");
                assert_eq!(verifier.verify(&format!("{other_message}.{signature}")), None, "{method}");
            }
        }
    }

    #[test]
    fn an_rsa_key_may_have_any_encoding_and_label() {
        let claims = Claims { username: "alice".into(), revision: 7, exp: None, jti: None };
        let token = load("RS256", "priv-key", &fixture("rsa.key")).expect("valid").sign(&claims).expect("signed");
        let relabeled = tempfile::NamedTempFile::new().expect("a file");
        let path = relabeled.path().to_str().expect("text");
        for (option, file, labels) in [
            ("priv-key", "rsa.key", ["PRIVATE KEY", "RSA PRIVATE KEY"]),
            ("priv-key", "rsa-pkcs1.key", ["PRIVATE KEY", "RSA PRIVATE KEY"]),
            ("pub-key", "rsa.pub", ["PUBLIC KEY", "RSA PUBLIC KEY"]),
            ("pub-key", "rsa-pkcs1.pub", ["PUBLIC KEY", "RSA PUBLIC KEY"]),
            ("pub-key", "rsa.crt", ["PUBLIC KEY", "CERTIFICATE"]),
        ] {
            let der = pem::parse(std::fs::read(fixture(file)).expect("read")).expect("PEM").into_contents();
            for label in labels {
                std::fs::write(path, pem::encode(&pem::Pem::new(label, &der[..]))).expect("written");
                assert!(load("RS256", option, path).expect(file).verify(&token).is_some(), "{file} as {label}");
            }
        }
        assert!(load("RS256", "pub-key", &fixture("rsa-pkcs1.key")).is_err());
    }

    #[test]
    fn times_may_have_fractions_get_no_leeway_and_must_be_numbers() {
        use serde_json::{Value, json};
        let later = netsy_runtime::unix_time().as_secs() + 30;
        for (method, key) in [("HS256", "hmac.key"), ("ES512", "p521.key")] {
            let jwt = load(method, "priv-key", &fixture(key)).expect("valid");
            let expiry = |nbf: &Value| {
                let token = jwt.sign(&json!({"username": "root", "revision": 1.0, "exp": 9.5, "nbf": nbf}));
                jwt.verify(&token.expect("signed")).map(|claims| claims.exp)
            };
            for nbf in [json!(0), json!(1.5), json!(-1)] {
                assert_eq!(expiry(&nbf), Some(Some(9)), "{method}: {nbf}");
            }
            let malformed = [json!(later.to_string()), json!("0"), json!(true), json!(null), json!([0]), json!({})];
            for nbf in [json!(later), json!(1e30)].iter().chain(&malformed) {
                assert_eq!(expiry(nbf), None, "{method}: {nbf}");
            }
        }
    }
}
