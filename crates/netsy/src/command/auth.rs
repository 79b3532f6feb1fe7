//! Token and password settings of `netsy server`, under etcd's names.

use anyhow::anyhow;
use clap::Args;
use netsy_service::auth::AuthOptions;
use std::time::Duration;

#[derive(Args, Clone, Debug)]
pub struct AuthArgs {
    /// Token type: "simple", or "jwt,pub-key=FILE,priv-key=FILE,sign-method=RS256,ttl=5m".
    #[arg(long, env = "NETSY_AUTH_TOKEN", default_value = "simple", value_name = "OPTIONS")]
    pub auth_token: String,
    /// Lifetime of a simple token.
    #[arg(long, env = "NETSY_AUTH_TOKEN_TTL", default_value_t = 300, value_name = "SECONDS", value_parser = clap::value_parser!(u32).range(1..))]
    auth_token_ttl: u32,
    /// Cost of password hashes.
    #[arg(long, env = "NETSY_BCRYPT_COST", default_value_t = 10, value_name = "N")]
    bcrypt_cost: u32,
}

impl AuthArgs {
    pub fn options(&self) -> anyhow::Result<AuthOptions> {
        let ttl = Duration::from_secs(self.auth_token_ttl.into());
        AuthOptions::new(&self.auth_token, ttl, self.bcrypt_cost).map_err(|e| anyhow!(e))
    }
}
