//! Helpers for black-box tests, which start the netsy binary, call it over loopback and kill it. The tests themselves
//! are in `tests/`.
//!
//! Only the wire messages are shared with netsy, so that the tests cannot repeat its mistakes. The same tests run
//! against real etcd (`NETSY_E2E_SERVER=etcd`), which is how their expectations are verified.
//!
//! The helpers panic on anything unexpected, which fails the test.
//!
//! Servers and clients come from [`netsy_harness`]. The crash test starts at [`crash::run`].

pub mod browser;
pub mod crash;
pub mod etcdctl;
pub mod nodes;
pub mod raw_grpc;
pub mod raw_h2;

pub use netsy_harness::wait::{eventually, retry, wait_for};
pub use netsy_harness::{Client, Kind, Options, Server, WatchStream, client, http, ops, ports, random, server, watch};

/// Returns from a test unless netsy is the server under test.
#[macro_export]
macro_rules! netsy_only {
    () => {
        if $crate::Kind::under_test() != $crate::Kind::Netsy {
            return;
        }
    };
}

/// Waits for a line since the server's latest start that contains all of `texts`, and returns the last such line.
pub async fn logged(server: &Server, seconds: u64, texts: &[&str]) -> String {
    retry(seconds, async || {
        let log = server.log_since_start();
        let line = log.lines().rfind(|line| texts.iter().all(|text| line.contains(text)));
        line.map(str::to_owned).ok_or_else(|| format!("{texts:?} is not in the log:\n{}", server.log_tail()))
    })
    .await
}

/// Waits until the response to an HTTP GET on the client port contains `text`, and returns it.
pub async fn served(server: &Server, seconds: u64, path: &str, text: &str) -> String {
    retry(seconds, async || match http::get(server.address(), path).await {
        Ok(response) if response.contains(text) => Ok(response),
        other => Err(format!("{text:?} is not in {path}: {other:?}")),
    })
    .await
}
