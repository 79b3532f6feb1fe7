//! Finds etcd's other clients, by comparing its request counters with the requests that netsy sent.
//!
//! A fenced etcd still serves reads and renews leases, so a client left there would keep a lock that netsy gives away.

use super::connection::{Failure, RESPONSE_TIMEOUT, dial, handshake};
use super::error::{MigrationError, refuse};
use super::etcd::Etcd;
use super::preflight::check_all_named;
use futures::FutureExt;
use futures::future::{BoxFuture, try_join_all};
use http::header::HOST;
use http::{Request, Response};
use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use netsy_net::Url;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tonic::body::Body;

const PAGE_BYTES_MAX: usize = 16 << 20;
/// The free quota that a fenced etcd 3.4 or 3.5 needs. It is more than the largest request that etcd recommends allowing.
const QUOTA_MARGIN_MIB: u32 = 16;
/// Monitoring and backups use the other services, and do no harm.
const SERVICES: [&str; 6] = [
    "etcdserverpb.KV",
    "etcdserverpb.Watch",
    "etcdserverpb.Lease",
    "etcdserverpb.Auth",
    "v3lockpb.Lock",
    "v3electionpb.Election",
];
/// The calls that a client can keep open.
const LONG_CALLS: [&str; 5] = ["Watch", "LeaseKeepAlive", "Lock", "Campaign", "Observe"];

/// Why a page of metrics cannot be counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
enum PageError {
    #[error("it does not serve etcd's metrics")]
    NotEtcd,
    #[error("its metrics have no request counters")]
    NoCounters,
}

/// The counters of all members, by method.
#[derive(Default)]
pub(super) struct Census {
    started: BTreeMap<String, u64>,
    handled: BTreeMap<String, u64>,
    sent_by_netsy: BTreeMap<String, u64>,
    members: BTreeSet<u64>,
    /// The sum of the members' start times, which shows that a counter began again.
    start_times: f64,
    /// A member on which one put could lift the fence.
    near_quota: Option<u64>,
}

impl Census {
    /// Holds netsy's own requests for at most `pause_max`, so that the counters are exact.
    pub(super) async fn take(etcd: &Etcd, urls: &[String], pause_max: Duration) -> Result<Self, MigrationError> {
        let urls = if urls.is_empty() { &etcd.endpoints } else { urls };
        let take = async {
            let scrapes = try_join_all(urls.iter().map(|url| prepare(url, "metrics"))).await?;
            let paused = async {
                let _none_in_flight = etcd.traffic.gate.write().await;
                let sent_by_netsy = etcd.traffic.sent.lock().clone();
                (sent_by_netsy, try_join_all(scrapes).await)
            };
            let Ok((sent_by_netsy, responses)) = tokio::time::timeout(pause_max, paused).await else {
                return refuse(format!("etcd's metrics took more than {pause_max:?}, which is --max-pause"));
            };

            // etcd has read its counters before it sends the headers.
            let pages = try_join_all(responses?.into_iter().map(read_page)).await;
            let mut census = Self { sent_by_netsy, ..Self::default() };
            urls.iter()
                .zip(pages?)
                .try_for_each(|(url, page)| census.add(&page).or_else(|why| refuse(format!("{url}: {why}"))))?;

            check_all_named(&*etcd.member().await?, &census.members).await?;
            Ok(census)
        };

        take.await.or_else(|why| {
            refuse(format!(
                "cannot tell whether etcd has other clients: {why}; name every member's metrics URL in --metrics-from, or \
                 block other clients and pass --skip-client-check"
            ))
        })
    }

    /// Adds the counters from one member's metrics page. Only calls of the [`SERVICES`] count.
    fn add(&mut self, page: &str) -> Result<(), PageError> {
        let id =
            page.lines().filter(|line| line.starts_with("etcd_server_id{")).find_map(|line| label(line, "server_id"));
        let id = id.and_then(|id| u64::from_str_radix(id, 16).ok()).ok_or(PageError::NotEtcd)?;
        if !page.contains("\ngrpc_server_started_total{") {
            return Err(PageError::NoCounters);
        }

        // Two URLs may name the same member.
        if !self.members.insert(id) {
            return Ok(());
        }
        self.near_quota = self.near_quota.or(could_lose_fence(page).then_some(id));

        for (series, value) in page.lines().filter_map(|line| line.rsplit_once(' ')) {
            let value: f64 = value.parse().unwrap_or_default();
            let counters = match series.split('{').next() {
                Some("grpc_server_started_total") => &mut self.started,
                Some("grpc_server_handled_total") => &mut self.handled,
                Some("process_start_time_seconds") => {
                    self.start_times += value;
                    continue;
                }
                _ => continue,
            };

            if let Some((service, method)) = label(series, "grpc_service").zip(label(series, "grpc_method"))
                && SERVICES.contains(&service)
            {
                *counters.entry(method.to_owned()).or_default() += value as u64;
            }
        }

        Ok(())
    }

    /// Fails if another client made a request since `before`, kept one open throughout, or could lift the fence.
    pub(super) fn check_since(&self, before: &Self) -> Result<(), MigrationError> {
        if let Some(member) = self.near_quota {
            return refuse(format!(
                "etcd's member {member:x} is within {QUOTA_MARGIN_MIB} MiB of its quota, and before etcd 3.6 a NOSPACE alarm \
                 replaces the fence: compact and defragment it, or raise its --quota-backend-bytes"
            ));
        }
        if self.start_times != before.start_times {
            return refuse("a member of etcd restarted while its clients were counted: try again");
        }
        let foreign =
            |census: &Self, method: &str| count(&census.started, method) - count(&census.sent_by_netsy, method);
        // One open watch is netsy's own.
        let open = |census: &Self, method: &str| {
            count(&census.started, method) - count(&census.handled, method) - i64::from(method == "Watch")
        };
        let new =
            self.started.keys().map(|method| (foreign(self, method) - foreign(before, method), "new", method.as_str()));
        let open = LONG_CALLS.map(|method| (open(self, method).min(open(before, method)), "open", method));
        let found = new.chain(open).filter(|(calls, ..)| *calls > 0);
        let found: Vec<_> = found.map(|(calls, kind, method)| format!("{calls} {kind} {method}")).collect();
        if found.is_empty() {
            return Ok(());
        }
        refuse(format!("other clients still use etcd (calls: {}): point them at netsy, or stop them", found.join(", ")))
    }
}

/// A put over the quota raises NOSPACE even on a fenced member. Before etcd 3.6, that lets deletions pass again.
fn could_lose_fence(page: &str) -> bool {
    let gauge = |name: &str| page.lines().find_map(|line| line.strip_prefix(name)?.trim().parse::<f64>().ok());
    let version = page.lines().find_map(|line| label(line, "server_version")).unwrap_or_default();
    let quota = gauge("etcd_server_quota_backend_bytes").filter(|quota| *quota > 0.0);
    let free = quota.zip(gauge("etcd_mvcc_db_total_size_in_bytes")).map(|(quota, size)| quota - size);
    ["3.4.", "3.5."].iter().any(|old| version.starts_with(old))
        && free.is_some_and(|free| free < f64::from(QUOTA_MARGIN_MIB << 20))
}

fn count(counters: &BTreeMap<String, u64>, method: &str) -> i64 {
    counters.get(method).map_or(0, |count| *count as i64)
}

fn label<'a>(series: &'a str, name: &str) -> Option<&'a str> {
    series.split(['{', ',']).find_map(|pair| pair.strip_prefix(name)?.strip_prefix("=\"")?.split('"').next())
}

/// Connects, and returns the future that requests the page. `path` has no leading slash.
pub(super) async fn prepare<'a>(
    url: &'a str,
    path: &'static str,
) -> Result<BoxFuture<'a, Result<Response<Incoming>, Failure>>, Failure> {
    let named = move |failure: Failure| failure.at(url);
    let parsed: Url = url.parse().map_err(Failure::not_run)?;
    let (socket, origin) = dial(&parsed).await.map_err(named)?;
    let scrape = async move {
        // Without TLS, etcd takes all HTTP/2 for gRPC.
        let response = if parsed.is_tls() {
            let request = Request::get(format!("{origin}{path}")).body(Body::empty()).map_err(Failure::not_run)?;
            handshake(socket).await?.send_request(request).await
        } else {
            let (mut requests, connection) = http1::handshake(TokioIo::new(socket)).await.map_err(Failure::not_run)?;
            netsy_runtime::spawn(connection.map(drop));
            let request = Request::get(format!("/{path}")).header(HOST, origin.host().unwrap_or_default());
            requests.send_request(request.body(Body::empty()).map_err(Failure::not_run)?).await
        };
        response.map_err(Failure::not_run)
    };
    Ok(scrape.map(move |response| response.map_err(named)).boxed())
}

pub(super) async fn read_page(response: Response<Incoming>) -> Result<String, Failure> {
    let page = Limited::new(response.into_body(), PAGE_BYTES_MAX).collect();
    let page =
        tokio::time::timeout(RESPONSE_TIMEOUT, page).await.map_err(Failure::not_run)?.map_err(Failure::not_run)?;
    Ok(String::from_utf8_lossy(&page.to_bytes()).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn census(start: u32, puts: &str, own_puts: u64, watches: u32) -> Census {
        let page = format!(
            "etcd_server_id{{server_id=\"8e9e\"}} 1\nprocess_start_time_seconds {start}\n\
             grpc_server_started_total{{grpc_method=\"Put\",grpc_service=\"etcdserverpb.KV\"}} {puts}\n\
             grpc_server_started_total{{grpc_method=\"Status\",grpc_service=\"etcdserverpb.Maintenance\"}} {puts}\n\
             grpc_server_started_total{{grpc_method=\"Watch\",grpc_service=\"etcdserverpb.Watch\"}} {watches}\n\
             grpc_server_handled_total{{grpc_code=\"Canceled\",grpc_method=\"Watch\",grpc_service=\"etcdserverpb.Watch\"}} 4\n"
        );
        let mut census = Census { sent_by_netsy: [("Put".to_owned(), own_puts)].into(), ..Census::default() };
        // Two URLs of one member.
        assert_eq!([census.add(&page), census.add(&page)], [Ok(()); 2]);
        census
    }

    #[test]
    fn only_an_old_etcd_near_its_quota_is_refused() {
        let is_refused = |(version, quota): (&str, &str)| {
            let mut census = Census::default();
            let page = format!(
                "etcd_server_id{{server_id=\"8e9e\"}} 1\ngrpc_server_started_total{{}} 0\n\
                 etcd_server_version{{server_version=\"{version}\"}} 1\n\
                 etcd_server_quota_backend_bytes {quota}\netcd_mvcc_db_total_size_in_bytes 2.14e+09\n"
            );
            census.add(&page).expect("etcd's metrics");
            census.check_since(&census).is_err_and(|why| why.to_string().contains("member 8e9e is within"))
        };
        let members =
            [("3.5.36", "2.147483648e+09"), ("3.6.17", "2.147483648e+09"), ("3.4.16", "8e+09"), ("3.4.16", "-1")];
        assert_eq!(members.map(is_refused), [true, false, false, false]);
    }

    #[test]
    fn one_foreign_call_among_a_million_is_found() {
        let before = census(1, "10", 0, 5);
        census(1, "1.00001e+06", 1_000_000, 5).check_since(&before).expect("only netsy's calls");
        let refusal = |now: Census, before: &Census| now.check_since(before).expect_err("refused").to_string();
        assert!(refusal(census(1, "1.000011e+06", 1_000_000, 5), &before).contains("(calls: 1 new Put)"));
        assert!(refusal(census(1, "10", 0, 6), &census(1, "10", 0, 6)).contains("(calls: 1 open Watch)"));
        assert!(refusal(census(2, "10", 0, 5), &before).contains("restarted"));
        assert!(Census::default().add("404 page not found").is_err());
    }
}
