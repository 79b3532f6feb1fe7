//! Issues and verifies tokens.
//!
//! A simple token is a JWT that a process signs with [its own key](super::signer). Its lifetime starts again with each use
//! on a node, as in etcd.

use super::jwt::{Claims, Jwt};
use super::signer::{self, Signer};
use crate::status::{Code, Status};
use netsy_mvcc::auth::{AuthError, AuthState, Caller};
use netsy_node::{Node, TokenKey};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Verified tokens that are remembered. One that is dropped is verified again, and expires as it was issued.
const REMEMBERED_MAX: usize = 16_384;
const TOKEN_BYTES_MAX: usize = 4_096;

/// Which keys may have signed a simple token.
pub(super) trait Trust {
    /// The seconds on the clock of a published key.
    fn clock(&self, key: &TokenKey) -> Option<u64>;
}

impl Trust for Node {
    fn clock(&self, key: &TokenKey) -> Option<u64> {
        self.token_keys().clock(key)
    }
}

struct Verified {
    caller: Caller,
    /// On the clock of [`Tokens::now`].
    expires: u64,
}

pub(super) struct Tokens {
    jwt: Option<Arc<Jwt>>,
    simple_ttl: Duration,
    signer: Signer,
    issued: AtomicU64,
    verified: Mutex<HashMap<Box<[u8]>, Verified>>,
}

impl Tokens {
    pub(super) fn new(jwt: Option<Arc<Jwt>>, simple_ttl: Duration) -> Self {
        Self { jwt, simple_ttl, signer: Signer::default(), issued: AtomicU64::new(0), verified: Mutex::default() }
    }

    /// A token for `user`, whose password was checked against `auth`.
    pub(super) async fn issue(&self, user: String, auth: &AuthState, node: &Node) -> Result<String, Status> {
        let ttl = self.jwt.as_ref().map_or(self.simple_ttl, |jwt| jwt.ttl);
        let claims = self.claims(user, auth, ttl);
        let Some(jwt) = &self.jwt else { return self.signer.sign(claims, ttl, node.token_keys()).await };
        jwt.sign(&claims)
            .ok_or_else(|| Status::new(Code::Unknown, "auth: token signing attempted with verify-only key"))
    }

    fn claims(&self, username: String, auth: &AuthState, ttl: Duration) -> Claims {
        let time = netsy_runtime::unix_time();
        // Each simple token expires on its own, so no two may be equal.
        let count = self.issued.fetch_add(1, Ordering::Relaxed);
        let jti = self.jwt.is_none().then(|| format!("{count:x}"));
        Claims { username, revision: auth.revision(), exp: Some(time.as_secs().saturating_add(ttl.as_secs())), jti }
    }

    /// The key that a simple token names, if this node does not know it.
    pub(super) fn unknown_key(&self, token: &[u8], trust: &impl Trust) -> Option<TokenKey> {
        let named = signer::named_key(text(without_scheme(token))?);
        named.filter(|key| self.jwt.is_none() && trust.clock(key).is_none())
    }

    /// The caller that `token` names. `auth` must be enabled.
    pub(super) fn verify(&self, token: &[u8], auth: &AuthState, trust: &impl Trust) -> Result<Caller, AuthError> {
        let caller = self.verify_at(without_scheme(token), auth, trust, self.now()).ok_or(AuthError::InvalidToken)?;
        auth.require_user(&caller).map(|()| caller)
    }

    /// In seconds. A JWT expires at a Unix time, and a simple token after a time without use.
    fn now(&self) -> u64 {
        if self.jwt.is_some() { unix_seconds() } else { netsy_runtime::boot_time().as_secs() }
    }

    /// The caller that `token` names, or `None` if it is invalid or has expired. It does not check that the user still
    /// exists or has the same password.
    fn verify_at(&self, token: &[u8], auth: &AuthState, trust: &impl Trust, now: u64) -> Option<Caller> {
        // Each use extends a simple token, but not a JWT.
        let expiry_after_use =
            |expires: u64| if self.jwt.is_some() { expires } else { now.saturating_add(self.simple_ttl.as_secs()) };
        if let Some(cached) = self.verified.lock().get_mut(token) {
            let has_expired = now > cached.expires;
            if has_expired {
                return None;
            }
            cached.expires = expiry_after_use(cached.expires);
            return Some(cached.caller.clone());
        }

        if !auth.is_enabled() {
            return None;
        }

        let text = text(token)?;
        let (claims, issuer_now) = match (&self.jwt, signer::named_key(text)) {
            (Some(jwt), _) => (jwt.verify(text)?, now),
            (None, Some(key)) => {
                let clock = trust.clock(&key)?;
                (signer::verify(text, &key)?, clock)
            }
            (None, None) => return None,
        };
        let expires = claims.exp.unwrap_or(u64::MAX);
        if issuer_now > expires {
            return None;
        }

        let caller = Caller::Token { user: claims.username.into(), revision: claims.revision };
        let mut verified = self.verified.lock();
        if verified.len() >= REMEMBERED_MAX {
            // Keeps the half that expires last, so that this runs rarely.
            let mut expiries: Vec<u64> = verified.values().map(|cached| cached.expires).collect();
            let median = *expiries.select_nth_unstable(REMEMBERED_MAX / 2).1;
            verified.retain(|_, cached| cached.expires > median);
        }
        verified.insert(token.into(), Verified { caller: caller.clone(), expires: expiry_after_use(expires) });
        Some(caller)
    }
}

fn without_scheme(token: &[u8]) -> &[u8] {
    token.strip_prefix(b"Bearer ").unwrap_or(token)
}

fn text(token: &[u8]) -> Option<&str> {
    std::str::from_utf8(token).ok().filter(|text| text.len() <= TOKEN_BYTES_MAX)
}

fn unix_seconds() -> u64 {
    netsy_runtime::unix_time().as_secs()
}

#[cfg(test)]
mod tests {
    use super::*;
    use jsonwebtoken::Algorithm;
    use netsy_api::ids::{Term, UnixMillis};
    use netsy_mvcc::auth::AuthChange;
    use netsy_mvcc::{Store, StoreConfig};
    use signer::SigningKey;

    const TTL: Duration = Duration::from_secs(300);

    /// The published key with the time on its clock.
    impl Trust for Option<(TokenKey, u64)> {
        fn clock(&self, key: &TokenKey) -> Option<u64> {
            self.filter(|(published, _)| published == key).map(|(_, clock)| clock)
        }
    }

    /// Whether `token` is valid `after` seconds from now.
    fn is_valid(tokens: &Tokens, token: &str, auth: &AuthState, key: &SigningKey, after: u64) -> bool {
        let trust = Some((key.public, unix_seconds() + after));
        tokens.verify_at(token.as_bytes(), auth, &trust, tokens.now() + after).is_some()
    }

    fn enabled() -> Arc<AuthState> {
        let mut store = Store::new(StoreConfig::default());
        for change in [
            AuthChange::AddUser { name: "root".into(), password_hash: None },
            AuthChange::GrantRole { user: "root".into(), role: "root".into() },
            AuthChange::Enable,
        ] {
            store.evaluate_auth(Term(1), UnixMillis(0), &Caller::Node, &change).expect("valid");
        }
        store.set_visible(store.last_index());
        store.auth().clone()
    }

    fn root(auth: &AuthState) -> Claims {
        Claims {
            username: "root".into(),
            revision: auth.revision(),
            exp: Some(unix_seconds() + TTL.as_secs()),
            jti: None,
        }
    }

    #[test]
    fn use_extends_a_simple_token_but_not_a_jwt() {
        let auth = enabled();
        let key = SigningKey::generate(u64::MAX).expect("a key");
        let jwt = Arc::new(Jwt::with_secret(Algorithm::HS512, b"secret", TTL).expect("a secret"));
        let simple = key.sign(&root(&auth)).expect("signed");
        let signed = jwt.sign(&root(&auth)).expect("signed");
        for (keys, token, extended) in [(None, simple, true), (Some(jwt), signed, false)] {
            let tokens = Tokens::new(keys.clone(), TTL);
            let other_node = Tokens::new(keys, TTL);
            let valid = |tokens: &Tokens, after| is_valid(tokens, &token, &auth, &key, after);
            assert!(valid(&tokens, 200));
            assert_eq!(valid(&tokens, 400), extended);
            assert!(!valid(&tokens, 800) && !valid(&other_node, 400) && valid(&other_node, 0));
        }
    }

    #[test]
    fn using_a_token_does_not_extend_another_of_the_same_second() {
        let auth = enabled();
        let tokens = Tokens::new(None, TTL);
        let key = SigningKey::generate(u64::MAX).expect("a key");
        let [used, unused] = [(); 2].map(|()| key.sign(&tokens.claims("root".into(), &auth, TTL)).expect("signed"));
        let valid = |token: &str, after: u64| is_valid(&tokens, token, &auth, &key, after);
        assert!(valid(&used, 200) && valid(&used, 400));
        assert!(!valid(&unused, 400));
    }

    #[test]
    fn a_simple_token_is_never_checked_against_a_secret() {
        let auth = enabled();
        let token =
            Jwt::with_secret(Algorithm::HS256, b"key", TTL).expect("a secret").sign(&root(&auth)).expect("signed");
        assert_eq!(Tokens::new(None, TTL).verify(token.as_bytes(), &auth, &None), Err(AuthError::InvalidToken));
    }

    #[test]
    fn a_key_counts_only_if_a_node_has_published_it() {
        let auth = enabled();
        let tokens = Tokens::new(None, TTL);
        let [own, foreign] = [(); 2].map(|()| SigningKey::generate(u64::MAX).expect("a key"));
        let trust = Some((own.public, 0));
        let token = foreign.sign(&root(&auth)).expect("signed");
        assert_eq!(tokens.verify(token.as_bytes(), &auth, &trust), Err(AuthError::InvalidToken));
        assert_eq!(tokens.unknown_key(token.as_bytes(), &trust), Some(foreign.public));
    }

    #[test]
    fn fuzz_tokens() {
        let auth = enabled();
        let tokens = Tokens::new(None, TTL);
        let key = SigningKey::generate(u64::MAX).expect("a key");
        let valid = [key.sign(&root(&auth)).expect("signed").into_bytes()];
        netsy_fuzz::run("tokens", &valid, 20_000, |input| {
            let accepted = tokens.verify(input, &auth, &Some((key.public, 0))).is_ok();
            assert_eq!(accepted, valid.iter().any(|token| token == input));
            if accepted { netsy_fuzz::Verdict::Accepted } else { netsy_fuzz::Verdict::Refused }
        });
    }
}
