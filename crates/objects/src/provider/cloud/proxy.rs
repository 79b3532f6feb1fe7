//! Which HTTP proxy a request goes through, by the variables and rules of Go, which etcd's hosts are set up for.

use ipnet::IpNet;
use std::net::IpAddr;

use reqwest::Url;

/// A proxy variable that is not a URL. Its value is not quoted, because it may hold a password.
#[derive(Debug, thiserror::Error)]
#[error("{0} is not the URL of a proxy: write http://HOST:PORT, or unset it")]
pub(super) struct InvalidProxy(&'static str);

#[derive(Clone)]
pub(super) struct Proxy {
    variable: &'static str,
    pub(super) url: Url,
}

/// Omits the password.
impl std::fmt::Display for Proxy {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let host = self.url.host_str().unwrap_or_default();
        let port = self.url.port_or_known_default().unwrap_or(0);
        write!(f, "the proxy {host}:{port} in {}", self.variable)
    }
}

impl std::fmt::Debug for Proxy {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        std::fmt::Display::fmt(self, f)
    }
}

#[derive(Clone, Debug)]
pub(super) struct Proxies {
    http: Option<Proxy>,
    https: Option<Proxy>,
    exempt: String,
}

impl Proxies {
    /// `ALL_PROXY`, which Go ignores, applies where the others are unset.
    pub(super) fn of(variable: impl Fn(&str) -> Option<String>) -> Result<Self, InvalidProxy> {
        let find = |names: [&'static str; 2]| {
            let mut names = names.into_iter().chain(["ALL_PROXY", "all_proxy"]);
            let Some((name, text)) = names.find_map(|name| Some((name, variable(name)?))) else { return Ok(None) };
            let url = Url::parse(&if text.contains("://") { text } else { format!("http://{text}") });
            let url = url.ok().filter(Url::has_host).ok_or(InvalidProxy(name))?;
            Ok(Some(Proxy { variable: name, url }))
        };
        let exempt = variable("NO_PROXY").or_else(|| variable("no_proxy")).unwrap_or_default().to_ascii_lowercase();
        Ok(Self { http: find(["HTTP_PROXY", "http_proxy"])?, https: find(["HTTPS_PROXY", "https_proxy"])?, exempt })
    }

    /// For credential and key services. One without TLS belongs to this machine, like a metadata service: a proxy cannot
    /// reach it, and would read the tokens.
    pub(super) fn only_for_tls(self) -> Self {
        Self { http: None, ..self }
    }

    /// A request to this machine is always direct, so that keys without TLS never leave it.
    pub(super) fn for_url(&self, url: &Url) -> Option<&Proxy> {
        let proxy = if url.scheme() == "https" { &self.https } else { &self.http }.as_ref()?;
        let host = url.host_str()?.trim_matches(['[', ']']);
        let port = url.port_or_known_default()?;
        let is_local = host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.to_canonical().is_loopback());
        (!is_local && !self.exempt.split(',').any(|entry| exempts(entry.trim(), host, port))).then_some(proxy)
    }
}

/// An entry is `*`, a network, an address, a domain with its subdomains, or only the subdomains if it starts with `.` or `*.`.
/// An address or a domain may have a port.
fn exempts(entry: &str, host: &str, port: u16) -> bool {
    let address = host.parse::<IpAddr>().ok();
    if let Ok(network) = entry.parse::<IpNet>() {
        return address.is_some_and(|address| network.contains(&address));
    }

    // The colons of an IPv6 address do not introduce a port.
    let is_bare_address = entry.parse::<IpAddr>().is_ok() || entry.ends_with(']');
    let name_and_port = if is_bare_address { None } else { entry.rsplit_once(':') };
    let name = match name_and_port {
        Some((name, only)) if only.parse() == Ok(port) => name,
        Some(_) => return false,
        None => entry,
    };

    match (address, name.strip_prefix("*.").or(name.strip_prefix('.'))) {
        _ if entry == "*" => true,
        (Some(address), _) => name.trim_matches(['[', ']']).parse() == Ok(address),
        (None, Some(domain)) => host.ends_with(&format!(".{domain}")),
        (None, None) => !name.is_empty() && (host == name || host.ends_with(&format!(".{name}"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn proxy_for(url: &str, variables: &[(&str, &str)]) -> Option<String> {
        let variable = |name: &str| variables.iter().find(|(known, _)| *known == name).map(|(_, v)| v.to_string());
        Proxies::of(variable).unwrap().for_url(&url.parse().unwrap()).map(Proxy::to_string)
    }

    #[test]
    fn exemptions_are_read_as_in_go() {
        for (url, exempting, others) in [
            (
                "https://s3.store.test",
                "* s3.store.test STORE.test .store.test *.store.test store.test:443",
                "ore.test .s3.store.test store.test:80 10.0.0.0/0 : .",
            ),
            ("http://10.1.2.3:9000", "* 10.1.2.3 10.1.2.3:9000 10.0.0.0/8", "10.1.2.3:80 2.3 .2.3 10.1.3.0/24 ::/0"),
            ("http://[fd00::1]:9000", "* fd00::1 [fd00::1] [fd00::1]:9000 fd00::/8", "[fd00::1]:80 fd00::2 fe00::/8"),
        ] {
            for (entries, is_direct) in [(exempting, true), (others, false)] {
                for entry in entries.split(' ') {
                    let list = format!("other.test,, {entry} ,192.168.0.0/16");
                    let found = proxy_for(url, &[("ALL_PROXY", "p:1"), ("no_proxy", &list)]);
                    assert_eq!(found.is_none(), is_direct, "{url} with {entry}");
                }
            }
        }
    }

    #[test]
    fn the_scheme_selects_the_variable_and_loopback_is_direct() {
        let variables = [("https_proxy", "http://user:secret@p:3128"), ("HTTP_PROXY", "q:8080")];
        assert_eq!(proxy_for("https://a.test", &variables).unwrap(), "the proxy p:3128 in https_proxy");
        assert_eq!(proxy_for("http://a.test", &variables).unwrap(), "the proxy q:8080 in HTTP_PROXY");
        assert_eq!(proxy_for("https://a.test", &variables[1..]), None);
        for url in ["http://localhost:1", "http://127.0.0.9", "https://[::1]"] {
            assert_eq!(proxy_for(url, &variables), None);
        }
    }
}
