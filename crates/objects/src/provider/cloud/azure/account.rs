//! Resolves the storage account's name and URL from `storage.endpoint` and the environment.

use reqwest::Url;

use super::super::{check_endpoint, invalid};
use crate::bucket::Result;
use crate::config::BucketConfig;
use crate::credentials::azure::ConnectionString;

#[derive(Debug, Clone)]
pub(super) struct Account {
    pub name: String,
    /// Without a trailing slash.
    pub url: String,
}

impl Account {
    /// `None` if nothing names an account.
    pub fn resolve(config: &BucketConfig) -> Result<Option<Account>> {
        let env = |name| config.variables.get(name);
        let connection = ConnectionString::read(config.variables)?;
        let name = env("AZURE_STORAGE_ACCOUNT_NAME")
            .or_else(|| env("AZURE_STORAGE_ACCOUNT"))
            .or(connection.get("AccountName"));
        if let Some(name) = &name {
            check_name(name)?;
        }
        let suffix = connection.get("EndpointSuffix").unwrap_or_else(|| "core.windows.net".into());
        let endpoint = config
            .endpoint
            .clone()
            .or_else(|| env("AZURE_STORAGE_ENDPOINT"))
            .or(connection.get("BlobEndpoint"))
            .or_else(|| name.as_ref().map(|name| format!("https://{name}.blob.{suffix}")));
        let allow_http = config.allow_http || env("AZURE_ALLOW_HTTP").is_some_and(|v| v == "true" || v == "1");
        endpoint.map(|endpoint| Self::at(&endpoint, name, allow_http)).transpose()
    }

    /// `name` is used if the URL has none, as with a custom domain.
    fn at(endpoint: &str, name: Option<String>, allow_http: bool) -> Result<Account> {
        // Checked first, because the other errors quote the endpoint.
        if endpoint.contains(['?', '#']) {
            return Err(invalid(
                "storage.endpoint has a query or fragment: put a SAS token in AZURE_STORAGE_SAS_TOKEN",
            ));
        }
        check_endpoint(endpoint, allow_http)?;

        let refuse = |why: &str| invalid(format!("storage.endpoint {endpoint:?}: {why}"));
        let url = Url::parse(endpoint).map_err(|e| refuse(&e.to_string()))?;
        let host = url.host_str().unwrap_or_default();
        if host.contains(".dfs.core.") {
            return Err(refuse("this is a Data Lake endpoint: use the account's blob endpoint"));
        }

        let account_in_host = if host.contains(".blob.") { host.split('.').next() } else { None };
        let name = match (account_in_host, url.path().trim_matches('/')) {
            (Some(account), "") => account.into(),
            (None, "") => name.ok_or_else(|| refuse("it names no account: set AZURE_STORAGE_ACCOUNT_NAME"))?,
            // Emulators have the account in the path.
            (None, account) if !account.contains('/') => account.into(),
            _ => return Err(refuse("give only the account's URL, and the container in storage.bucket_name")),
        };
        check_name(&name)?;
        Ok(Account { name, url: url.as_str().trim_end_matches('/').into() })
    }
}

fn check_name(name: &str) -> Result<()> {
    if (3..=24).contains(&name.len()) && name.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit()) {
        return Ok(());
    }
    Err(invalid(format!(
        "storage.endpoint: the Azure account name {name:?} must be 3 to 24 lowercase letters and digits"
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_account_in_the_url_takes_precedence() {
        for (endpoint, name) in [
            ("https://acme.blob.core.windows.net/", "acme"),
            ("https://acme.blob.core.chinacloudapi.cn", "acme"),
            ("https://acme.z12.blob.storage.azure.net", "acme"),
            ("http://127.0.0.1:10000/acme/", "acme"),
            ("https://files.example.org", "other"),
        ] {
            let account = Account::at(endpoint, Some("other".into()), true).unwrap();
            assert_eq!((&*account.name, &*account.url), (name, endpoint.trim_end_matches('/')));
        }
    }

    #[test]
    fn wrong_urls_are_rejected_with_a_remedy() {
        for (endpoint, remedy) in [
            ("https://acme.blob.core.windows.net/container", "storage.bucket_name"),
            ("http://acme.blob.core.windows.net/?sig=secret", "AZURE_STORAGE_SAS_TOKEN"),
            ("https://acme.dfs.core.windows.net", "blob endpoint"),
            ("https://acme-secondary.blob.core.windows.net", "letters and digits"),
            ("http://127.0.0.1:10000/acme", "storage.allow_http"),
            ("https://files.example.org", "AZURE_STORAGE_ACCOUNT_NAME"),
        ] {
            let reason = Account::at(endpoint, None, false).unwrap_err().reason;
            assert!(reason.contains(remedy) && !reason.contains("secret"), "{reason}");
        }
    }
}
