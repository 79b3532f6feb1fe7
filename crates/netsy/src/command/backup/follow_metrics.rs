//! The metrics of `netsy backup --follow`, which docs/reference/backups.md describes.

use crate::command::accept::serve_each;
use bytes::Bytes;
use http::header::{CONTENT_TYPE, HeaderValue};
use http::{Request, Response, StatusCode};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use netsy_api::ids::{Revision, UnixMillis};
use std::time::{Duration, Instant};
use tokio::net::TcpListener;
use tokio::sync::watch;

const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone, Copy)]
pub struct Status {
    /// The backup has everything that the source had then, and the source was not stale. The start of the process until the first pass.
    pub as_of: Instant,
    pub revision: Revision,
    pub complete_until: UnixMillis,
    pub failures: u64,
    /// 0 unless this process has met a gap.
    pub gap_met_at: UnixMillis,
}

impl Status {
    pub fn new() -> Self {
        Self {
            as_of: Instant::now(),
            revision: Revision(0),
            complete_until: UnixMillis(0),
            failures: 0,
            gap_met_at: UnixMillis(0),
        }
    }

    fn exposition(&self) -> String {
        let metrics = [
            (
                "lag_seconds",
                "gauge",
                "Time since the backup last had everything in the source bucket",
                format!("{:.3}", self.as_of.elapsed().as_secs_f64()),
            ),
            ("revision", "gauge", "The backup's latest revision", self.revision.to_string()),
            (
                "complete_until_timestamp_seconds",
                "gauge",
                "The backup has every write acknowledged until this Unix time",
                (self.complete_until.0 / 1000).to_string(),
            ),
            (
                "gap_timestamp_seconds",
                "gauge",
                "The Unix time at which this follower last had to skip revisions, or 0",
                (self.gap_met_at.0 / 1000).to_string(),
            ),
            ("failures_total", "counter", "Steps that failed and were retried", self.failures.to_string()),
        ];
        let lines = metrics.map(|(name, kind, help, value)| {
            let name = format!("netsy_backup_{name}");
            format!("# HELP {name} {help}\n# TYPE {name} {kind}\n{name} {value}\n")
        });
        lines.concat()
    }

    fn response(&self, path: &str) -> Response<Full<Bytes>> {
        let (status, body) = match path {
            "/metrics" => (StatusCode::OK, self.exposition()),
            _ => (StatusCode::NOT_FOUND, "this port serves only /metrics\n".to_owned()),
        };
        let mut response = Response::new(Full::from(body));
        *response.status_mut() = status;
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/plain; version=0.0.4"));
        response
    }
}

pub async fn serve(listener: TcpListener, status: watch::Receiver<Status>) {
    serve_each(listener, move |stream| {
        let status = status.clone();
        let respond = service_fn(move |request: Request<Incoming>| {
            std::future::ready(Ok::<_, !>(status.borrow().response(request.uri().path())))
        });
        let connection = http1::Builder::new().keep_alive(false).serve_connection(TokioIo::new(stream), respond);
        tokio::time::timeout(CONNECTION_TIMEOUT, connection)
    })
    .await;
}
