//! A node's TLS files, from flags and environment variables.

use anyhow::{anyhow, bail};
use clap::Args;
use netsy_api::ids::NodeId;
use netsy_net::tls::{TlsFiles, TlsStore};
use std::path::PathBuf;
use std::sync::Arc;

#[derive(Args, Clone, Debug, Default)]
pub struct TlsArgs {
    /// CA bundle that verifies peers and clients (PEM).
    #[arg(long, env = "NETSY_TLS_CA_CERT", value_name = "FILE")]
    tls_ca_cert: Option<PathBuf>,
    /// Certificate for incoming client and peer connections (PEM).
    #[arg(long, env = "NETSY_TLS_SERVER_CERT", value_name = "FILE")]
    tls_server_cert: Option<PathBuf>,
    /// Private key of --tls-server-cert.
    #[arg(long, env = "NETSY_TLS_SERVER_KEY", value_name = "FILE")]
    tls_server_key: Option<PathBuf>,
    /// Certificate for outgoing peer connections; defaults to --tls-server-cert.
    #[arg(long, env = "NETSY_TLS_CLIENT_CERT", value_name = "FILE")]
    tls_client_cert: Option<PathBuf>,
    /// Private key of --tls-client-cert.
    #[arg(long, env = "NETSY_TLS_CLIENT_KEY", value_name = "FILE")]
    tls_client_key: Option<PathBuf>,
    /// Also accept clients whose certificates have no netsy:// identity, as etcd does.
    #[arg(long, env = "NETSY_TLS_PLAIN_CERTS", value_parser = clap::builder::BoolishValueParser::new())]
    tls_plain_certs: bool,
    /// CA bundle that verifies those clients (PEM); defaults to --tls-ca-cert.
    #[arg(long, env = "NETSY_TLS_PLAIN_CERTS_CA", value_name = "FILE")]
    tls_plain_certs_ca: Option<PathBuf>,
}

impl TlsArgs {
    /// Loads and validates the files. Returns `None` if `insecure` turns TLS off.
    pub fn load(&self, insecure: bool, cluster_id: &str, node_id: &NodeId) -> anyhow::Result<Option<Arc<TlsStore>>> {
        let files = self.files(insecure)?;
        let plain_ca = self.plain_ca(files.as_ref())?;
        let loaded = files.map(|files| TlsStore::load_with_plain_ca(files, cluster_id, node_id, plain_ca));
        loaded.transpose().map_err(|e| anyhow!("TLS: {e}"))
    }

    fn plain_ca(&self, files: Option<&TlsFiles>) -> anyhow::Result<Option<PathBuf>> {
        match (self.tls_plain_certs, &self.tls_plain_certs_ca, files) {
            (false, None, _) => Ok(None),
            (false, Some(_), _) => {
                bail!("NETSY_TLS_PLAIN_CERTS_CA has no effect alone: set NETSY_TLS_PLAIN_CERTS=true")
            }
            (true, _, None) => bail!("NETSY_TLS_PLAIN_CERTS requires TLS: remove it or --insecure-loopback-only"),
            (true, ca, Some(files)) => Ok(Some(ca.as_ref().unwrap_or(&files.ca_cert).clone())),
        }
    }

    fn files(&self, insecure: bool) -> anyhow::Result<Option<TlsFiles>> {
        let needed = [
            ("NETSY_TLS_CA_CERT", &self.tls_ca_cert),
            ("NETSY_TLS_SERVER_CERT", &self.tls_server_cert),
            ("NETSY_TLS_SERVER_KEY", &self.tls_server_key),
        ];
        let optional =
            [("NETSY_TLS_CLIENT_CERT", &self.tls_client_cert), ("NETSY_TLS_CLIENT_KEY", &self.tls_client_key)];

        if insecure {
            let set: Vec<_> =
                needed.iter().chain(&optional).filter(|(_, path)| path.is_some()).map(|(name, _)| *name).collect();
            if !set.is_empty() {
                bail!("--insecure-loopback-only serves without TLS, and {} is set: remove one of them", set.join(", "));
            }
            return Ok(None);
        }

        let missing: Vec<_> = needed.iter().filter(|(_, path)| path.is_none()).map(|(name, _)| *name).collect();
        let (Some(ca_cert), Some(server_cert), Some(server_key)) =
            (&self.tls_ca_cert, &self.tls_server_cert, &self.tls_server_key)
        else {
            bail!(
                "netsy server requires TLS, and {} {} not set: provide certificates (`netsy certs` creates them), \
                 or pass --insecure-loopback-only for a node that only this machine can reach",
                missing.join(", "),
                if missing.len() == 1 { "is" } else { "are" }
            );
        };

        let (client_cert, client_key) = match (&self.tls_client_cert, &self.tls_client_key) {
            (None, None) => (server_cert, server_key),
            (Some(cert), Some(key)) => (cert, key),
            _ => bail!("NETSY_TLS_CLIENT_CERT and NETSY_TLS_CLIENT_KEY require each other: set both or neither"),
        };

        Ok(Some(TlsFiles {
            ca_cert: ca_cert.clone(),
            server_cert: server_cert.clone(),
            server_key: server_key.clone(),
            client_cert: client_cert.clone(),
            client_key: client_key.clone(),
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn some(path: &str) -> Option<PathBuf> {
        Some(PathBuf::from(path))
    }

    #[test]
    fn tls_needs_all_its_files_unless_explicitly_disabled() {
        let none = TlsArgs::default();
        assert_eq!(none.files(true).unwrap(), None);
        let error = none.files(false).unwrap_err().to_string();
        assert!(error.contains("NETSY_TLS_CA_CERT, NETSY_TLS_SERVER_CERT, NETSY_TLS_SERVER_KEY are not"), "{error}");
        let most = TlsArgs { tls_ca_cert: some("ca"), tls_server_cert: some("crt"), ..TlsArgs::default() };
        let error = most.files(false).unwrap_err().to_string();
        assert!(error.contains("NETSY_TLS_SERVER_KEY is not set"), "{error}");
        assert!(most.files(true).unwrap_err().to_string().contains("NETSY_TLS_CA_CERT, NETSY_TLS_SERVER_CERT is set"));
        let all = TlsArgs { tls_server_key: some("key"), ..most };
        let files = all.files(false).unwrap().unwrap();
        assert_eq!((files.client_cert, files.client_key), (PathBuf::from("crt"), PathBuf::from("key")));
        let own = TlsArgs { tls_client_cert: some("c.crt"), tls_client_key: some("c.key"), ..all.clone() };
        assert_eq!(own.files(false).unwrap().unwrap().client_key, PathBuf::from("c.key"));
        let half = TlsArgs { tls_client_cert: some("c.crt"), ..all };
        assert!(half.files(false).unwrap_err().to_string().contains("require each other"));
    }
}
