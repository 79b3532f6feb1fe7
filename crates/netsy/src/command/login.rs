//! The user name and password of operator commands, for clusters with etcd's Auth enabled.

use super::node_connection::{CallCause, Connected};
use anyhow::{Context, bail};
use clap::parser::ValueSource;
use clap::{ArgMatches, Args, Command, FromArgMatches};
use netsy_api::etcdserverpb::{AuthenticateRequest, AuthenticateResponse};

#[derive(Args)]
struct LoginFlags {
    /// User, if authentication is enabled.
    #[arg(long, env = "ETCDCTL_USER", hide_env_values = true, value_name = "NAME[:PASSWORD]")]
    user: Option<String>,
    /// Password of --user.
    #[arg(long, env = "ETCDCTL_PASSWORD", hide_env_values = true)]
    password: Option<String>,
}

/// Implements clap's traits by hand, because a derived parser does not record whether a value came from a variable.
#[derive(Clone, Default)]
pub struct Login {
    user: Option<String>,
    password: Option<String>,
    user_is_flag: bool,
    password_is_flag: bool,
}

impl Login {
    /// As in etcdctl, a separate password makes a colon part of the name. A variable never overrides a flag, though.
    fn parts(&self) -> Option<(&str, Option<&str>)> {
        let user = self.user.as_deref()?;
        let has_separate_password = self.password.is_some() && (self.password_is_flag || !self.user_is_flag);
        Some(match user.split_once(':') {
            Some((name, password)) if !has_separate_password => (name, Some(password)),
            _ => (user, self.password.as_deref()),
        })
    }

    /// The name up to its first colon: what follows may have been meant as the password.
    fn redacted_name(&self) -> Option<String> {
        let (name, _) = self.parts()?;
        Some(name.split_once(':').map_or_else(|| name.to_owned(), |(start, _)| format!("{start}:…")))
    }

    /// The `--user` to suggest for a follow-up command. That command inherits `ETCDCTL_USER` by itself.
    pub fn user_flag(&self) -> Option<String> {
        if self.user_is_flag { self.redacted_name() } else { None }
    }

    /// Logs in if a user is set. While authentication is disabled the user has no effect and needs no password, so that
    /// one environment works before and after `auth enable`.
    pub async fn authenticate(&self, node: &mut Connected) -> anyhow::Result<()> {
        let Some((name, password)) = self.parts() else { return Ok(()) };
        // An empty request only reveals whether authentication is enabled. etcd 3.4 has no AuthStatus.
        let request = password.map_or_else(AuthenticateRequest::default, |password| AuthenticateRequest {
            name: name.to_owned(),
            password: password.to_owned(),
        });
        let source = if self.user_is_flag { "--user" } else { "ETCDCTL_USER" };
        let user = format!("{source} {:?}", self.redacted_name().unwrap_or_default());
        match node.call::<AuthenticateResponse>("/etcdserverpb.Auth/Authenticate", &request).await {
            Ok(response) => {
                node.token = Some(response.token.try_into().context("the node returned a malformed token")?);
                Ok(())
            }
            Err(error) => match CallCause::of(&error) {
                CallCause::AuthNotEnabled => Ok(()),
                CallCause::AuthFailed if password.is_none() => {
                    bail!("{user} has no password, and authentication is enabled: set --password or ETCDCTL_PASSWORD")
                }
                _ => Err(error.context(user)),
            },
        }
    }
}

impl FromArgMatches for Login {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let LoginFlags { user, password } = LoginFlags::from_arg_matches(matches)?;
        let is_flag = |id: &str| matches.value_source(id) == Some(ValueSource::CommandLine);
        Ok(Self { user, password, user_is_flag: is_flag("user"), password_is_flag: is_flag("password") })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

impl Args for Login {
    fn augment_args(command: Command) -> Command {
        LoginFlags::augment_args(command)
    }

    fn augment_args_for_update(command: Command) -> Command {
        LoginFlags::augment_args_for_update(command)
    }
}

impl std::fmt::Debug for Login {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Login").field("name", &self.redacted_name()).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn flags(user: &str, password: Option<&str>) -> Login {
        let password_is_flag = password.is_some();
        Login { user: Some(user.into()), password: password.map(Into::into), user_is_flag: true, password_is_flag }
    }

    #[test]
    fn a_separate_password_makes_a_colon_part_of_the_name() {
        assert_eq!(flags("root:a:b", None).parts(), Some(("root", Some("a:b"))));
        assert_eq!(flags("system:admin", Some("p")).parts(), Some(("system:admin", Some("p"))));
        assert_eq!(flags("root", None).parts(), Some(("root", None)));
    }

    #[test]
    fn the_password_variable_does_not_override_a_password_in_the_user_flag() {
        let login =
            |user: &str, user_is_flag: bool| Login { user_is_flag, password_is_flag: false, ..flags(user, Some("p")) };
        assert_eq!(login("root:secret", true).parts(), Some(("root", Some("secret"))));
        assert_eq!(login("root", true).parts(), Some(("root", Some("p"))));
        assert_eq!(login("system:admin", false).parts(), Some(("system:admin", Some("p"))));
    }

    #[test]
    fn nothing_after_the_first_colon_is_printed() {
        for (password, printed) in [(None, "root"), (Some("p"), "root:…")] {
            let login = flags("root:secret:more", password);
            assert_eq!(login.user_flag().as_deref(), Some(printed));
            assert!(!format!("{login:?}").contains("secret"));
        }
        assert_eq!(Login { user_is_flag: false, ..flags("root:secret", None) }.user_flag(), None);
    }
}
