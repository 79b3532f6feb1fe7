//! Tokens for Key Vault from an operator's `az login`.

use super::Failure;
use std::process::Stdio;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::process::Command;
use tokio::sync::Mutex;
use zeroize::Zeroizing;

const RUN_TIMEOUT: Duration = Duration::from_secs(60);
/// Shorter than the life that any issued token has left.
pub(super) const TOKEN_REUSE: Duration = Duration::from_secs(60);
const QUOTED_CHARS_MAX: usize = 300;

/// A token, and when it was obtained.
type Token = (Zeroizing<String>, Instant);

/// Keeps the last token.
#[derive(Default)]
pub(super) struct AzureCli(Arc<Mutex<Option<Token>>>);

impl AzureCli {
    pub(super) async fn token(&self, resource: &str) -> Result<Zeroizing<String>, Failure> {
        let mut command = Command::new("az");
        command.args(["account", "get-access-token", "--resource", resource]);
        command.args(["--query", "accessToken", "--output", "tsv"]);
        self.token_from(command).await
    }

    /// The command outlives a caller that times out, because `az` can take longer than one attempt.
    async fn token_from(&self, command: Command) -> Result<Zeroizing<String>, Failure> {
        let mut kept = self.0.clone().lock_owned().await;
        if let Some((token, obtained)) = &*kept
            && obtained.elapsed() < TOKEN_REUSE
        {
            return Ok(token.clone());
        }
        let fetch = tokio::spawn(async move {
            let token = run(command).await?;
            *kept = Some((token.clone(), Instant::now()));
            Ok::<_, Failure>(token)
        });
        fetch.await.map_err(Failure::unavailable)?
    }
}

async fn run(mut command: Command) -> Result<Zeroizing<String>, Failure> {
    command.stdin(Stdio::null()).kill_on_drop(true);
    let Ok(output) = tokio::time::timeout(RUN_TIMEOUT, command.output()).await else {
        return Err(Failure::unavailable(format!("az returned no token within {RUN_TIMEOUT:?}")));
    };
    let output = output.map_err(|error| {
        Failure::refused(format!("cannot run az ({error}): install the Azure CLI, or unset AZURE_USE_AZURE_CLI"))
    })?;
    let printed = Zeroizing::new(output.stdout);
    let token = std::str::from_utf8(&printed).unwrap_or_default().trim();
    if !output.status.success() || token.is_empty() {
        let said: String = String::from_utf8_lossy(&output.stderr).trim().chars().take(QUOTED_CHARS_MAX).collect();
        return Err(Failure::refused(format!("az returned no token ({said:?}): run `az login`")));
    }
    Ok(Zeroizing::new(token.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shell(script: &str) -> Command {
        let mut command = Command::new("/bin/sh");
        command.args(["-c", script]);
        command
    }

    #[tokio::test]
    async fn a_failure_names_its_remedy_and_a_token_outlives_the_caller_that_gave_up() {
        let cli = AzureCli::default();
        let missing = cli.token_from(Command::new("/nonexistent/az")).await.expect_err("not installed");
        assert!(missing.reason.contains("install the Azure CLI"), "{}", missing.reason);
        let refusal = cli.token_from(shell("echo expired >&2; exit 1")).await.expect_err("logged out");
        assert!(refusal.reason.contains("expired") && refusal.reason.contains("az login"), "{}", refusal.reason);
        let mut abandoned = Box::pin(cli.token_from(shell("echo first")));
        assert!(futures::poll!(&mut abandoned).is_pending());
        drop(abandoned);
        assert_eq!(cli.token_from(shell("echo second")).await.expect("a token").as_str(), "first");
    }
}
