//! Authentication and authorization. The rules for users and permissions are in [`netsy_mvcc::auth`].

pub(crate) mod access;
pub(crate) mod admin;
mod bucket;
pub(crate) mod certificate;
mod es512;
mod jwt;
mod jwt_crypto;
mod jwt_keys;
mod password;
mod signer;
mod token;

use crate::Service;
use crate::context::RequestContext;
use crate::deadline::until;
use crate::errors::{refused, timed_out};
use crate::status::Status;
use jwt::{Jwt, JwtError};
use netsy_mvcc::auth::Caller;
use password::Passwords;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use token::Tokens;

/// How tokens are made and passwords are hashed. The default is etcd's.
#[derive(Clone)]
pub struct AuthOptions {
    /// `None`: simple tokens.
    jwt: Option<Arc<Jwt>>,
    key_files: Vec<PathBuf>,
    simple_token_ttl: Duration,
    bcrypt_cost: u32,
}

/// Why [`AuthOptions::new`] refused a flag.
#[derive(Debug, thiserror::Error)]
pub enum AuthOptionsError {
    #[error("--bcrypt-cost {0}: use a number from 4 to 31")]
    BcryptCost(u32),
    #[error("--auth-token-ttl {0:?}: use at least one second")]
    TokenTtl(Duration),
    #[error("--auth-token {0:?}: use `simple` or `jwt,OPTION=VALUE,…`")]
    TokenKind(String),
    #[error("--auth-token: {0}")]
    Jwt(JwtError),
}

impl Default for AuthOptions {
    fn default() -> Self {
        Self { jwt: None, key_files: vec![], simple_token_ttl: Duration::from_secs(300), bcrypt_cost: 10 }
    }
}

impl AuthOptions {
    /// Takes the values of etcd's `--auth-token`, `--auth-token-ttl` and `--bcrypt-cost`, and reads the key files.
    pub fn new(auth_token: &str, simple_token_ttl: Duration, bcrypt_cost: u32) -> Result<Self, AuthOptionsError> {
        if !(4..=31).contains(&bcrypt_cost) {
            return Err(AuthOptionsError::BcryptCost(bcrypt_cost));
        }
        if simple_token_ttl < Duration::from_secs(1) {
            return Err(AuthOptionsError::TokenTtl(simple_token_ttl));
        }

        let mut key_files = vec![];
        let jwt = match auth_token.split_once(',').unwrap_or((auth_token, "")) {
            ("simple" | "", "") => None,
            ("jwt", options) => {
                let jwt = Jwt::load(options, &mut key_files).map_err(AuthOptionsError::Jwt)?;
                Some(Arc::new(jwt))
            }
            _ => return Err(AuthOptionsError::TokenKind(auth_token.to_owned())),
        };
        Ok(Self { jwt, key_files, simple_token_ttl, bcrypt_cost })
    }

    /// The files that [`new`](Self::new) has read.
    pub fn key_files(&self) -> &[PathBuf] {
        &self.key_files
    }
}

/// A node's tokens and password hashing.
pub(crate) struct Authenticator {
    tokens: Tokens,
    passwords: Passwords,
    bucket_auth: bucket::BucketAuth,
    unknown_users: netsy_net::LogRateLimit,
}

impl Authenticator {
    pub(crate) fn new(options: AuthOptions) -> Self {
        Self {
            tokens: Tokens::new(options.jwt, options.simple_token_ttl),
            passwords: Passwords::new(options.bcrypt_cost),
            bucket_auth: Default::default(),
            unknown_users: Default::default(),
        }
    }
}

impl Service {
    /// The context of the next request on a stream. The stream's token may have expired since the last one.
    pub(crate) async fn admit_on_stream(
        &self,
        stream: &RequestContext,
        token: Option<&[u8]>,
    ) -> Result<RequestContext, Status> {
        let mut cx = stream.nested(self.request_timeout);
        if let Some(token) = token
            && self.node.is_auth_enabled()
        {
            cx.caller = self.authenticate(&cx, token).await?;
        }
        Ok(cx)
    }

    /// The caller that `token` names. While authentication is disabled, a token is ignored.
    pub(crate) async fn authenticate(&self, cx: &RequestContext, token: &[u8]) -> Result<Caller, Status> {
        let tokens = &self.authenticator.tokens;
        if self.node.is_auth_enabled()
            && let Ok(caller) = tokens.verify(token, &self.node.auth(), &self.node)
        {
            return Ok(caller);
        }
        // This node may not have applied the change that makes the token valid.
        let auth = if self.has_leader() {
            Box::pin(self.current_auth(cx)).await?
        } else {
            Box::pin(self.login_auth(cx)).await?
        };
        if !auth.is_enabled() {
            return Ok(cx.caller.clone());
        }
        if let Some(key) = tokens.unknown_key(token, &self.node) {
            Box::pin(until(cx.deadline, timed_out, self.node.token_keys().search(&key))).await?;
        }
        tokens.verify(token, &auth, &self.node).map_err(refused)
    }
}
