//! A cluster's certificates, created by `netsy certs`.

use anyhow::{Result, ensure};
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Command;
use tonic::transport::{Certificate, ClientTlsConfig, Identity};

/// A CA, and certificates for the nodes, an operator and a client.
pub struct Certificates {
    binary: PathBuf,
    directory: PathBuf,
}

impl Certificates {
    pub(crate) fn create(binary: &Path, directory: PathBuf, cluster_id: &str, ca: Option<&Path>) -> Result<Self> {
        let this = Self { binary: binary.to_owned(), directory };
        match ca {
            Some(ca) => copy_ca(ca, &this.directory)?,
            None => this.run(&this.directory, &["ca", "--cluster-id", cluster_id])?,
        }
        this.run(&this.directory, &["operator", "tests"])?;
        this.run(&this.directory, &["client", "app"])?;
        Ok(this)
    }

    /// Creates or renews a node's certificate and key. Each file is replaced atomically.
    pub fn issue(&self, node: &str, host: Ipv4Addr) -> Result<()> {
        self.issue_for(node, &[host])
    }

    /// The same for a node with several addresses.
    pub fn issue_for(&self, node: &str, hosts: &[Ipv4Addr]) -> Result<()> {
        let staging = self.directory.join("staging");
        copy_ca(&self.directory.join("ca.crt"), &staging)?;
        let hosts: Vec<_> = hosts.iter().map(|host| format!("--host={host}")).collect();
        self.run(&staging, &["node", node].into_iter().chain(hosts.iter().map(String::as_str)).collect::<Vec<_>>())?;
        // The key goes first. Until both files match, a running node keeps its previous pair.
        for file in [format!("node-{node}.key"), format!("node-{node}.crt")] {
            std::fs::rename(staging.join(&file), self.directory.join(&file))?;
        }
        Ok(())
    }

    /// The CA certificate, certificate and key of a node.
    pub fn node(&self, node: &str) -> [PathBuf; 3] {
        self.files(&format!("node-{node}"))
    }

    /// The same for the operator.
    pub fn operator(&self) -> [PathBuf; 3] {
        self.files("operator-tests")
    }

    /// The same for the client.
    pub fn client(&self) -> [PathBuf; 3] {
        self.files("client-app")
    }

    fn files(&self, holder: &str) -> [PathBuf; 3] {
        ["ca.crt".to_owned(), format!("{holder}.crt"), format!("{holder}.key")].map(|file| self.directory.join(file))
    }

    pub(crate) fn operator_config(&self) -> Result<ClientTlsConfig> {
        let [ca, cert, key] = self.operator().map(std::fs::read);
        Ok(ClientTlsConfig::new().ca_certificate(Certificate::from_pem(ca?)).identity(Identity::from_pem(cert?, key?)))
    }

    fn run(&self, directory: &Path, args: &[&str]) -> Result<()> {
        let output = Command::new(&self.binary).arg("certs").args(args).arg("--dir").arg(directory).output()?;
        ensure!(output.status.success(), "netsy certs {args:?}: {}", String::from_utf8_lossy(&output.stderr));
        Ok(())
    }
}

fn copy_ca(certificate: &Path, to: &Path) -> Result<()> {
    std::fs::create_dir_all(to)?;
    for file in ["ca.crt", "ca.key"] {
        std::fs::copy(certificate.with_file_name(file), to.join(file))?;
    }
    Ok(())
}
