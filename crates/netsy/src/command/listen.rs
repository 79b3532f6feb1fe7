//! What `netsy server` and `netsy dev` add to a node's addresses: reloading its certificate, and checking its hosts.

use super::run_node::NodeCommand;
use async_trait::async_trait;
use netsy::launch::{Launch, Listen, Mode, Prepared, StartStatus};
use netsy_net::tls::{RELOAD_INTERVAL, TlsStore};
use netsy_node::{Node, Probed};
use netsy_objects::Buckets;

pub struct NetsyMode(pub Listen);

impl NodeCommand for NetsyMode {
    fn name(&self) -> &str {
        self.0.node_id.as_str()
    }

    fn watch_certificates(&self) {
        if let Some(tls) = &self.0.tls {
            tokio::spawn(tls.clone().watch(RELOAD_INTERVAL));
        }
    }
}

#[async_trait]
impl Mode for NetsyMode {
    async fn prepare(&self, launch: &Launch, buckets: &Buckets, status: &StartStatus) -> anyhow::Result<Prepared> {
        let prepared = self.0.prepare(launch, buckets, status).await?;
        let urls = &prepared.settings.config.advertise_client;
        if let Some(tls) = &self.0.tls
            && let Some(host) = uncovered_host(tls, urls)
        {
            tracing::warn!(
                event = "certificate_for_other_host",
                host,
                url = urls.join(","),
                "the server certificate does not cover this host: clients will reject it"
            );
        }
        Ok(prepared)
    }

    async fn supervise(&self, node: &Node) {
        if let Some(tls) = self.0.tls.clone() {
            let urls = node.config().advertise_client.clone();
            node.probe_condition(Probed::CertificateHost, move || {
                let host = uncovered_host(&tls, &urls)?;
                Some(format!("the server certificate does not cover the advertised host {host}"))
            });
        }
        std::future::pending().await
    }
}

/// The first host in `urls` that the server certificate in use does not cover.
fn uncovered_host<'a>(tls: &TlsStore, urls: &'a [String]) -> Option<&'a str> {
    urls.iter().filter_map(|url| host_of(url)).find(|host| !tls.covers(host))
}

/// The host in a URL.
fn host_of(url: &str) -> Option<&str> {
    let (_, rest) = url.split_once("://")?;
    let authority = rest.split('/').next()?;
    match authority.strip_prefix('[') {
        Some(rest) => rest.split_once(']').map(|(host, _)| host),
        None => Some(authority.rsplit_once(':').map_or(authority, |(host, _)| host)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_are_found_in_urls() {
        for (url, host) in [
            ("https://n1:2379", Some("n1")),
            ("https://n1", Some("n1")),
            ("https://10.0.0.1:2379/", Some("10.0.0.1")),
            ("https://[::1]:2379", Some("::1")),
            ("n1:2379", None),
        ] {
            assert_eq!(host_of(url), host, "{url}");
        }
    }
}
