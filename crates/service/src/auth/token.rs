//! Issues and verifies tokens.
//!
//! A simple token is a JWT signed with the key in the auth state, so every node accepts it, also after a failover or a
//! restart. Its lifetime starts again with each use on a node, as in etcd.

use super::jwt::{Claims, Jwt};
use crate::status::{Code, Status};
use jsonwebtoken::Algorithm;
use netsy_mvcc::auth::{AuthError, AuthState, Caller};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

/// Verified tokens that are remembered. One that is dropped is verified again, and expires as it was issued.
const REMEMBERED_MAX: usize = 16_384;
const TOKEN_BYTES_MAX: usize = 4_096;

struct Verified {
    caller: Caller,
    /// Unix seconds.
    expires: u64,
}

pub(super) struct Tokens {
    jwt: Option<Arc<Jwt>>,
    simple_ttl: Duration,
    verified: Mutex<HashMap<Box<[u8]>, Verified>>,
}

impl Tokens {
    pub(super) fn new(jwt: Option<Arc<Jwt>>, simple_ttl: Duration) -> Self {
        Self { jwt, simple_ttl, verified: Mutex::default() }
    }

    fn keys(&self, auth: &AuthState) -> Arc<Jwt> {
        self.jwt
            .clone()
            .unwrap_or_else(|| Arc::new(Jwt::with_secret(Algorithm::HS256, auth.token_key(), self.simple_ttl)))
    }

    /// A token for `user`, whose password was checked against `auth`.
    pub(super) fn issue(&self, user: String, auth: &AuthState) -> Result<String, Status> {
        let keys = self.keys(auth);
        let claims =
            Claims { username: user, revision: auth.revision(), exp: Some(now().saturating_add(keys.ttl.as_secs())) };
        keys.sign(&claims)
            .ok_or_else(|| Status::new(Code::Unknown, "auth: token signing attempted with verify-only key"))
    }

    /// The caller that `token` names. `auth` must be enabled.
    pub(super) fn verify(&self, token: &[u8], auth: &AuthState) -> Result<Caller, AuthError> {
        let caller = self.verify_at(token.strip_prefix(b"Bearer ").unwrap_or(token), auth, now());
        let caller = caller.ok_or(AuthError::InvalidToken)?;
        auth.require_user(&caller).map(|()| caller)
    }

    fn verify_at(&self, token: &[u8], auth: &AuthState, now: u64) -> Option<Caller> {
        let extend =
            |expires: u64| if self.jwt.is_some() { expires } else { now.saturating_add(self.simple_ttl.as_secs()) };
        if let Some(known) = self.verified.lock().get_mut(token) {
            (now <= known.expires).then_some(())?;
            known.expires = extend(known.expires);
            return Some(known.caller.clone());
        }
        // An empty key would accept a token that anybody can sign.
        (token.len() <= TOKEN_BYTES_MAX && auth.is_enabled()).then_some(())?;
        let claims = self.keys(auth).verify(std::str::from_utf8(token).ok()?)?;
        let expires = Some(claims.exp.unwrap_or(u64::MAX)).filter(|expires| now <= *expires)?;
        let caller = Caller::Token { user: claims.username.into(), revision: claims.revision };
        let mut verified = self.verified.lock();
        if verified.len() >= REMEMBERED_MAX {
            // Keeps the half that expires last, so that this runs rarely.
            let mut expiries: Vec<u64> = verified.values().map(|known| known.expires).collect();
            let median = *expiries.select_nth_unstable(REMEMBERED_MAX / 2).1;
            verified.retain(|_, known| known.expires > median);
        }
        verified.insert(token.into(), Verified { caller: caller.clone(), expires: extend(expires) });
        Some(caller)
    }
}

fn now() -> u64 {
    netsy_runtime::unix_time().as_secs()
}

#[cfg(test)]
mod tests {
    use super::*;
    use netsy_api::ids::{Term, UnixMillis};
    use netsy_mvcc::auth::AuthChange;
    use netsy_mvcc::{Store, StoreConfig};

    const TTL: Duration = Duration::from_secs(300);

    fn enabled(token_key: &'static str) -> Arc<AuthState> {
        let mut store = Store::new(StoreConfig::default());
        for change in [
            AuthChange::AddUser { name: "root".into(), password_hash: None },
            AuthChange::GrantRole { user: "root".into(), role: "root".into() },
            AuthChange::Enable { token_key: token_key.into() },
        ] {
            store.evaluate_auth(Term(1), UnixMillis(0), &Caller::Node, &change).expect("valid");
        }
        store.set_visible(store.last_index());
        store.auth().clone()
    }

    #[test]
    fn use_extends_a_simple_token_but_not_a_jwt() {
        let auth = enabled("key");
        let jwt = Arc::new(Jwt::with_secret(Algorithm::HS512, b"secret", TTL));
        for (keys, extended) in [(None, true), (Some(jwt), false)] {
            let (tokens, other_node) = (Tokens::new(keys.clone(), TTL), Tokens::new(keys, TTL));
            let token = tokens.issue("root".into(), &auth).expect("issued");
            let valid = |tokens: &Tokens, after| tokens.verify_at(token.as_bytes(), &auth, now() + after).is_some();
            assert!(valid(&tokens, 200));
            assert_eq!(valid(&tokens, 400), extended);
            assert!(!valid(&tokens, 800) && !valid(&other_node, 400) && valid(&other_node, 0));
        }
    }

    #[test]
    fn fuzz_tokens() {
        let (auth, tokens) = (enabled("key"), Tokens::new(None, TTL));
        let token = tokens.issue("root".into(), &auth).expect("issued").into_bytes();
        assert_eq!(Tokens::new(None, TTL).verify(&token, &enabled("other key")), Err(AuthError::InvalidToken));
        netsy_fuzz::run("tokens", std::slice::from_ref(&token), 20_000, |input| {
            let accepted = tokens.verify(input, &auth).is_ok();
            assert_eq!(accepted, input == token);
            if accepted { netsy_fuzz::Verdict::Accepted } else { netsy_fuzz::Verdict::Refused }
        });
    }
}
