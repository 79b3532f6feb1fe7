//! Exports request traces over OTLP. docs/reference/traces.md lists the spans, and decision 0016 explains the design.

use anyhow::{anyhow, bail, ensure};
use netsy_node::trace::{self, SPANS};
use netsy_node::{Node, Probed};
use netsy_runtime::last_error::LastError;
use opentelemetry::{Context, KeyValue, global};
use opentelemetry_otlp::tonic_types::transport::{Certificate, ClientTlsConfig, Identity};
use opentelemetry_otlp::{SpanExporter as Otlp, WithTonicConfig};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::resource::{EnvResourceDetector, TelemetryResourceDetector};
use opentelemetry_sdk::trace::{Sampler, SdkTracerProvider, Span, SpanData, SpanExporter, SpanProcessor};
use std::path::PathBuf;
use std::sync::RwLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::timeout;

/// The most spans queued for export. Further spans are dropped.
const QUEUE_SPANS_MAX: usize = 8192;
/// The most spans in one export request.
const BATCH_SPANS_MAX: usize = 512;
/// How long a batch waits to fill.
const BATCH_AGE_MAX: Duration = Duration::from_secs(1);
/// How long the process waits at exit for the remaining spans to be exported.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

static EXPORT_ERROR: LastError = LastError::new();

/// Makes a failing export a condition of `node`. The message omits the error, which may quote the endpoint.
pub fn report_failures_to(node: &Node) {
    let probe = || EXPORT_ERROR.is_set().then(|| "the export of traces fails, and spans are dropped".to_owned());
    node.probe_condition(Probed::TraceExport, probe);
}

/// The running trace exporter.
pub struct Traces {
    provider: SdkTracerProvider,
    sending: JoinHandle<()>,
}

impl Traces {
    /// Starts tracing requests if the environment names a collector. Must be called in a Tokio runtime.
    pub fn start(cluster_id: &str, node_id: &str) -> anyhow::Result<Option<Self>> {
        let Some((because, endpoint)) = configured_endpoint(&variable)? else { return Ok(None) };
        let sampler = sampler(&variable)?;
        let mut exporter = exporter(&endpoint)?;
        let resource = resource(cluster_id, node_id);
        exporter.set_resource(&resource);
        let (queue, spans) = mpsc::channel(QUEUE_SPANS_MAX);
        let provider = SdkTracerProvider::builder()
            .with_resource(resource)
            .with_sampler(sampler)
            .with_span_processor(Queue(RwLock::new(Some(queue))))
            .build();
        global::set_text_map_propagator(TraceContextPropagator::new());
        global::set_tracer_provider(provider.clone());
        trace::start();
        tracing::info!(event = "traces_begun", because, "request tracing is enabled");
        Ok(Some(Self { provider, sending: tokio::spawn(send(spans, exporter)) }))
    }

    /// Flushes the remaining spans, as far as the collector accepts them in time.
    pub async fn finish(self) {
        // Closes the queue.
        let _ = self.provider.shutdown();
        let _ = timeout(FLUSH_TIMEOUT, self.sending).await;
    }
}

/// It connects at its first export. Must be called in a Tokio runtime.
fn exporter(endpoint: &str) -> anyhow::Result<Otlp> {
    let mut exporter = Otlp::builder().with_tonic();
    if !endpoint.starts_with("http://") {
        exporter = exporter.with_tls_config(tls(&variable)?);
    }
    exporter.build().map_err(|e| anyhow!("traces: {e}"))
}

/// Fails if [`Traces::start`] could no longer use its [`tls_files`]. Must be called in a Tokio runtime.
pub fn check() -> anyhow::Result<()> {
    if tls_files().is_empty() {
        return Ok(());
    }

    let Some((_, endpoint)) = configured_endpoint(&variable)? else { return Ok(()) };
    exporter(&endpoint).map(drop)
}

/// The certificate and key files that variables name for the connection to the collector.
pub fn tls_files() -> Vec<PathBuf> {
    let named = ["CERTIFICATE", "CLIENT_CERTIFICATE", "CLIENT_KEY"].map(|what| tls_file(&variable, what));
    named.into_iter().flatten().map(|(_, path)| path.into()).collect()
}

/// The variable that names the file for `what`, and its value.
fn tls_file(variable: Variables<'_>, what: &str) -> Option<(String, String)> {
    let names = [format!("OTEL_EXPORTER_OTLP_TRACES_{what}"), format!("OTEL_EXPORTER_OTLP_{what}")];
    names.into_iter().find_map(|name| variable(&name).map(|path| (name, path)))
}

/// Reads an OpenTelemetry variable. An empty one counts as unset.
fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

type Variables<'a> = &'a dyn Fn(&str) -> Option<String>;

/// The variable that enables tracing, and the endpoint that it names.
fn configured_endpoint(variable: Variables<'_>) -> anyhow::Result<Option<(&'static str, String)>> {
    let first = |names: [&'static str; 2]| names.into_iter().find_map(|name| Some((name, variable(name)?)));
    let endpoint = first(["OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", "OTEL_EXPORTER_OTLP_ENDPOINT"]);
    let Some((because, endpoint)) = endpoint else { return Ok(None) };
    if variable("OTEL_SDK_DISABLED").is_some_and(|disabled| disabled.eq_ignore_ascii_case("true")) {
        return Ok(None);
    }
    match variable("OTEL_TRACES_EXPORTER").as_deref() {
        None | Some("otlp") => {}
        Some("none") => return Ok(None),
        Some(other) => bail!("OTEL_TRACES_EXPORTER={other}: set it to otlp, or to none for no traces"),
    }
    if let Some((name, protocol)) = first(["OTEL_EXPORTER_OTLP_TRACES_PROTOCOL", "OTEL_EXPORTER_OTLP_PROTOCOL"]) {
        ensure!(
            protocol == "grpc",
            "{name}={protocol}: netsy sends traces over gRPC: set it to grpc, and {because} to the collector's gRPC \
             port, which is usually 4317"
        );
    }
    Ok(Some((because, endpoint)))
}

/// Which requests are traced.
fn sampler(variable: Variables<'_>) -> anyhow::Result<Sampler> {
    const NAMES: &str = "always_on, always_off or traceidratio, or one of them after parentbased_";
    let Some(name) = variable("OTEL_TRACES_SAMPLER") else {
        return Ok(Sampler::ParentBased(Box::new(Sampler::AlwaysOn)));
    };
    let root = match name.trim_start_matches("parentbased_") {
        "always_on" => Sampler::AlwaysOn,
        "always_off" => Sampler::AlwaysOff,
        "traceidratio" => {
            let text = variable("OTEL_TRACES_SAMPLER_ARG").unwrap_or_else(|| "1".to_owned());
            let ratio = text.parse().ok().filter(|ratio| (0.0..=1.0).contains(ratio));
            let ratio = ratio.ok_or_else(|| anyhow!("OTEL_TRACES_SAMPLER_ARG={text}: give a ratio from 0 to 1"))?;
            Sampler::TraceIdRatioBased(ratio)
        }
        _ => bail!("OTEL_TRACES_SAMPLER={name}: set it to {NAMES}"),
    };
    Ok(if name.starts_with("parentbased_") { Sampler::ParentBased(Box::new(root)) } else { root })
}

/// Trusts the configured CA, or else the system's roots.
fn tls(variable: Variables<'_>) -> anyhow::Result<ClientTlsConfig> {
    let file = |what: &str| {
        let Some((name, path)) = tls_file(variable, what) else { return Ok(None) };
        std::fs::read(&path).map(Some).map_err(|e| anyhow!("{name}={path}: {e}: name a PEM file"))
    };
    let tls = match file("CERTIFICATE")? {
        Some(authority) => ClientTlsConfig::new().ca_certificate(Certificate::from_pem(authority)),
        None => ClientTlsConfig::new().with_enabled_roots(),
    };
    match (file("CLIENT_CERTIFICATE")?, file("CLIENT_KEY")?) {
        (Some(certificate), Some(key)) => Ok(tls.identity(Identity::from_pem(certificate, key))),
        (None, None) => Ok(tls),
        _ => bail!(
            "OTEL_EXPORTER_OTLP_CLIENT_CERTIFICATE and OTEL_EXPORTER_OTLP_CLIENT_KEY require each other: set both or \
             neither"
        ),
    }
}

/// The resource attributes that identify this node. Environment variables override them.
fn resource(cluster_id: &str, node_id: &str) -> Resource {
    let resource = Resource::builder_empty()
        .with_detector(Box::new(TelemetryResourceDetector))
        .with_attributes([
            KeyValue::new("service.name", "netsy"),
            KeyValue::new("service.version", env!("CARGO_PKG_VERSION")),
            KeyValue::new("service.instance.id", node_id.to_owned()),
            KeyValue::new("netsy.cluster_id", cluster_id.to_owned()),
        ])
        .with_detector(Box::new(EnvResourceDetector::new()));
    match variable("OTEL_SERVICE_NAME") {
        Some(name) => resource.with_service_name(name).build(),
        None => resource.build(),
    }
}

/// Queues finished spans without blocking on the collector. OpenTelemetry's own queue does not report how many it
/// drops.
#[derive(Debug)]
struct Queue(RwLock<Option<mpsc::Sender<SpanData>>>);

impl SpanProcessor for Queue {
    fn on_start(&self, _: &mut Span, _: &Context) {}

    fn on_end(&self, span: SpanData) {
        let queue = self.0.read();
        let taken = queue.is_ok_and(|queue| queue.as_ref().is_some_and(|queue| queue.try_send(span).is_ok()));
        if !taken {
            SPANS.dropped.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn force_flush(&self) -> OTelSdkResult {
        Ok(())
    }

    fn shutdown_with_timeout(&self, _: Duration) -> OTelSdkResult {
        if let Ok(mut queue) = self.0.write() {
            *queue = None;
        }
        Ok(())
    }
}

/// Exports spans in batches until the queue is closed and empty. A batch that fails is dropped.
async fn send(mut spans: mpsc::Receiver<SpanData>, exporter: impl SpanExporter) {
    let mut batch = Vec::new();
    while spans.recv_many(&mut batch, BATCH_SPANS_MAX).await > 0 {
        let fill_batch = async {
            while let free_space @ 1.. = BATCH_SPANS_MAX - batch.len() {
                if spans.recv_many(&mut batch, free_space).await == 0 {
                    return;
                }
            }
        };
        // After the timeout, send the partial batch.
        let _ = timeout(BATCH_AGE_MAX, fill_batch).await;
        let count = batch.len() as u64;
        let sent = exporter.export(std::mem::take(&mut batch)).await;
        let counter: &AtomicU64 = if sent.is_ok() { &SPANS.sent } else { &SPANS.failed };
        counter.fetch_add(count, Ordering::Relaxed);

        let was_failing = EXPORT_ERROR.is_set();
        EXPORT_ERROR.record(&sent);
        match &sent {
            Err(error) if !was_failing => {
                tracing::warn!(event = "traces_not_sent", %error, "trace export failed; dropping spans");
            }
            Ok(()) if was_failing => tracing::info!(event = "traces_sent_again", "trace export recovered"),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use opentelemetry::trace::{Tracer, TracerProvider};

    const ENDPOINT: (&str, &str) = ("OTEL_EXPORTER_OTLP_ENDPOINT", "http://collector:4317");

    fn environment(set: &[(&str, &str)]) -> impl Fn(&str) -> Option<String> {
        let set: Vec<_> = set.iter().map(|(name, value)| (name.to_string(), value.to_string())).collect();
        move |name| set.iter().find(|(known, _)| known == name).map(|(_, value)| value.clone())
    }

    #[test]
    fn an_endpoint_turns_traces_on() {
        let asked = |set: &[(&str, &str)]| configured_endpoint(&environment(set)).map_err(|e| e.to_string());
        let of = |name, url: &str| Ok(Some((name, url.to_owned())));
        assert_eq!(asked(&[]), Ok(None));
        assert_eq!(asked(&[("OTEL_EXPORTER_OTLP_PROTOCOL", "http/protobuf")]), Ok(None), "no endpoint is set");
        assert_eq!(asked(&[ENDPOINT]), of(ENDPOINT.0, ENDPOINT.1));
        let own = ("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", "http://traces:4317");
        assert_eq!(asked(&[ENDPOINT, own]), of(own.0, own.1));
        assert_eq!(asked(&[ENDPOINT, ("OTEL_SDK_DISABLED", "true")]), Ok(None));
        assert_eq!(asked(&[ENDPOINT, ("OTEL_TRACES_EXPORTER", "none")]), Ok(None));
        for (name, value) in [("OTEL_TRACES_EXPORTER", "zipkin"), ("OTEL_EXPORTER_OTLP_PROTOCOL", "http/protobuf")] {
            let error = asked(&[ENDPOINT, (name, value)]).expect_err("refused");
            assert!(error.starts_with(&format!("{name}={value}: ")), "{error}");
        }
    }

    #[test]
    fn a_client_certificate_for_the_collector_needs_its_key() {
        // Any existing file will do.
        let set = [("OTEL_EXPORTER_OTLP_CLIENT_CERTIFICATE", "Cargo.toml")];
        let error = tls(&environment(&set)).expect_err("refused").to_string();
        assert!(error.contains("OTEL_EXPORTER_OTLP_CLIENT_KEY"), "{error}");
        assert!(tls(&environment(&[])).is_ok());
    }

    #[test]
    fn samplers_have_opentelemetrys_names() {
        let sampler = |name, ratio| {
            let set = [("OTEL_TRACES_SAMPLER", name), ("OTEL_TRACES_SAMPLER_ARG", ratio)];
            sampler(&environment(&set)).map(|sampler| format!("{sampler:?}")).map_err(|e| e.to_string())
        };
        let known = |text: &str| Ok(text.to_owned());
        assert_eq!(sampler("traceidratio", "0.25"), known("TraceIdRatioBased(0.25)"));
        assert_eq!(sampler("parentbased_traceidratio", "0.25"), known("ParentBased(TraceIdRatioBased(0.25))"));
        assert_eq!(sampler("parentbased_always_off", ""), known("ParentBased(AlwaysOff)"));
        for (name, ratio, wrong) in [
            ("jaeger_remote", "", "OTEL_TRACES_SAMPLER=jaeger_remote: "),
            ("traceidratio", "25%", "OTEL_TRACES_SAMPLER_ARG=25%: "),
            ("traceidratio", "25", "OTEL_TRACES_SAMPLER_ARG=25: "),
        ] {
            let error = sampler(name, ratio).expect_err("refused");
            assert!(error.starts_with(wrong), "{error}");
        }
    }

    #[test]
    fn spans_are_dropped_and_counted_when_the_queue_is_full() {
        let (queue, mut spans) = mpsc::channel(2);
        let provider = SdkTracerProvider::builder().with_span_processor(Queue(RwLock::new(Some(queue)))).build();
        let tracer = provider.tracer("test");
        let before = SPANS.dropped.load(Ordering::Relaxed);
        for name in ["a", "b", "c", "d", "e"] {
            drop(tracer.start(name));
        }
        assert_eq!(SPANS.dropped.load(Ordering::Relaxed) - before, 3);
        provider.shutdown().expect("shut down");
        let left: Vec<_> = std::iter::from_fn(|| spans.blocking_recv()).map(|span| span.name).collect();
        assert_eq!(left, ["a", "b"], "they are sent before the end");
    }
}
