//! The keys and options of `--auth-token jwt,…`.

use super::{es512, jwt_keys};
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
    /// Unix seconds.
    #[serde(default, deserialize_with = "whole_seconds")]
    pub(super) exp: Option<u64>,
    /// Makes a simple token unique, so that using one extends no other. It is never read.
    #[serde(skip_deserializing, skip_serializing_if = "Option::is_none")]
    pub(super) jti: Option<String>,
}

/// etcd reads every number of a token as a float.
fn whole_number<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
    Ok(f64::deserialize(deserializer)? as u64)
}

/// Many libraries write times with a fraction.
fn whole_seconds<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<u64>, D::Error> {
    Ok(Option::<f64>::deserialize(deserializer)?.map(|seconds| seconds as u64))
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
    pub(super) fn with_secret(algorithm: Algorithm, secret: &[u8], ttl: Duration) -> Self {
        Self {
            keys: Keys::Usual(algorithm, Some(EncodingKey::from_secret(secret)), DecodingKey::from_secret(secret)),
            ttl,
        }
    }

    /// Only verifies.
    pub(super) fn with_ed25519(public_key: &[u8]) -> Self {
        Self { keys: Keys::Usual(Algorithm::EdDSA, None, DecodingKey::from_ed_der(public_key)), ttl: Duration::ZERO }
    }

    /// Parses `pub-key=FILE,priv-key=FILE,sign-method=NAME,ttl=DURATION`, reads the files, and adds their paths to `files`.
    pub(super) fn load(options: &str, files: &mut Vec<PathBuf>) -> Result<Self, String> {
        let mut public = None;
        let mut private = None;
        let mut method = "";
        let mut ttl = Duration::from_secs(300);
        for option in options.split(',').filter(|option| !option.is_empty()) {
            let mut read = |path: &str| {
                files.push(path.into());
                std::fs::read(path).map(Some).map_err(|error| format!("{option}: {error}"))
            };
            match option.split_once('=') {
                Some(("pub-key", path)) => public = read(path)?,
                Some(("priv-key", path)) => private = read(path)?,
                Some(("sign-method", name)) => method = name,
                Some(("ttl", text)) => {
                    let parsed = humantime::parse_duration(text)
                        .ok()
                        .filter(|ttl| (1..=u64::from(u32::MAX)).contains(&ttl.as_secs()));
                    ttl = parsed.ok_or_else(|| format!("{option}: write a duration of at least a second, like 10m"))?;
                }
                _ => return Err(format!("{option:?} is not one of pub-key=, priv-key=, sign-method= and ttl=")),
            }
        }
        let has_private = private.is_some();
        let keys = match method.parse() {
            Ok(algorithm @ (Algorithm::HS256 | Algorithm::HS384 | Algorithm::HS512)) => {
                let secret = private.filter(|secret| !secret.is_empty());
                let secret = secret.ok_or("priv-key= must name a file that holds the secret")?;
                return Ok(Self::with_secret(algorithm, &secret, ttl));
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
            Err(_) => {
                return Err(format!(
                    "sign-method={method}: use EdDSA, or RS, PS, ES or HS with 256, 384 or 512, like RS256"
                ));
            }
        };
        let jwt = Self { keys, ttl };
        let probe = Claims { username: String::new(), revision: 0, exp: None, jti: None };
        if has_private && jwt.sign(&probe).and_then(|token| jwt.verify(&token)).is_none() {
            return Err(format!("pub-key= and priv-key= are not a key pair for {method}"));
        }
        Ok(jwt)
    }

    /// `None` without a usable private key.
    pub(super) fn sign(&self, claims: &Claims) -> Option<String> {
        match &self.keys {
            Keys::Usual(algorithm, private, _) => {
                jsonwebtoken::encode(&Header::new(*algorithm), claims, private.as_ref()?).ok()
            }
            Keys::Es512(keys) => es512::sign(claims, keys.0.as_ref()?),
        }
    }

    /// Checks the algorithm, the signature and `nbf`. The caller checks the expiry.
    pub(super) fn verify(&self, token: &str) -> Option<Claims> {
        let (algorithm, public) = match &self.keys {
            Keys::Usual(algorithm, _, public) => (*algorithm, public),
            Keys::Es512(keys) => return es512::verify(token, &keys.1),
        };
        let mut validation = Validation::new(algorithm);
        validation.required_spec_claims.clear();
        validation.leeway = 0;
        validation.validate_exp = false;
        validation.validate_aud = false;
        validation.validate_nbf = true;
        jsonwebtoken::decode(token, public, &validation).ok().map(|data| data.claims)
    }
}

/// The keys to use. An argument is `None` if its option is not set, and `Some(None)` if its file has no usable key.
fn choose<Private, Public>(
    method: &str,
    pair: Option<Option<(Private, Public)>>,
    public: Option<Option<Public>>,
) -> Result<(Option<Private>, Public), String> {
    let public = public.map(|key| key.ok_or_else(|| format!("pub-key= holds no public key for {method} in PEM")));
    let pair = pair.map(|pair| {
        pair.ok_or_else(|| format!("priv-key= holds no unencrypted key for {method} in PEM (RSA: 2048 to 4096 bits)"))
    });
    let public = public.transpose()?;
    let (private, derived) = pair.transpose()?.unzip();
    Ok((private, public.or(derived).ok_or("pub-key= and priv-key= are missing: name at least one key, in PEM")?))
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
            (&[&ec.0, "sign-method=ES256", "key=x"], "key=x"),
        ] {
            let error = load(options).err().expect("refused");
            assert!(error.contains(complaint), "{error}");
        }
    }

    #[test]
    fn times_may_have_fractions_and_get_no_leeway() {
        #[derive(Serialize)]
        struct Own {
            username: &'static str,
            revision: f64,
            exp: f64,
            nbf: u64,
        }
        let jwt = Jwt::with_secret(Algorithm::HS256, b"secret", Duration::ZERO);
        let expiry = |nbf| {
            let claims = Own { username: "root", revision: 1.0, exp: 9.5, nbf };
            let token = jsonwebtoken::encode(&Header::default(), &claims, &EncodingKey::from_secret(b"secret"));
            jwt.verify(&token.expect("signed")).map(|claims| claims.exp)
        };
        assert_eq!([expiry(0), expiry(jsonwebtoken::get_current_timestamp() + 30)], [Some(Some(9)), None]);
    }
}
