//! Request traces, as an OpenTelemetry collector receives them.

use crate::cluster::metrics::{scrape, until};
use netsy_api::etcdserverpb::PutResponse;
use netsy_e2e::nodes::Nodes;
use netsy_e2e::ports::free_address;
use netsy_e2e::{Client, Options, Server, logged, netsy_only, ops, retry};
use opentelemetry_proto::tonic::collector::trace::v1::trace_service_server::{TraceService, TraceServiceServer};
use opentelemetry_proto::tonic::collector::trace::v1::{ExportTraceServiceRequest, ExportTraceServiceResponse};
use opentelemetry_proto::tonic::common::v1::{KeyValue, any_value};
use opentelemetry_proto::tonic::trace::v1::Span;
use prost::Message;
use std::sync::{Arc, Mutex};
use tokio::net::TcpListener;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::transport::ServerTlsConfig;
use tonic::{Request, Response, Status};

const DOCS: &str = include_str!("../../../../docs/reference/traces.md");
/// The ID of the client's span.
const CALLER: u64 = 0xb7ad_6b71_6920_3331;

/// A span, and the node that exported it.
#[derive(Clone, Debug)]
struct ExportedSpan {
    node: String,
    span: Span,
}

impl ExportedSpan {
    fn text(&self, what: &str) -> &str {
        text(&self.span.attributes, what)
    }
}

fn text<'a>(attributes: &'a [KeyValue], what: &str) -> &'a str {
    let found = attributes.iter().find(|attribute| attribute.key == what);
    match found.and_then(|attribute| attribute.value.as_ref()?.value.as_ref()) {
        Some(any_value::Value::StringValue(text)) => text,
        other => panic!("{what} is {other:?}"),
    }
}

/// An OpenTelemetry collector.
#[derive(Clone, Default)]
struct Collector {
    exported: Arc<Mutex<Vec<ExportedSpan>>>,
    /// Every export request, encoded.
    bytes: Arc<Mutex<Vec<u8>>>,
}

#[tonic::async_trait]
impl TraceService for Collector {
    async fn export(
        &self,
        request: Request<ExportTraceServiceRequest>,
    ) -> Result<Response<ExportTraceServiceResponse>, Status> {
        let request = request.into_inner();
        self.bytes.lock().expect("no panic").extend(request.encode_to_vec());
        for of_node in request.resource_spans {
            let resource = of_node.resource.expect("a resource").attributes;
            assert_eq!(text(&resource, "service.name"), "netsy");
            let node = text(&resource, "service.instance.id");
            let spans = of_node.scope_spans.into_iter().flat_map(|scope| scope.spans);
            self.exported
                .lock()
                .expect("no panic")
                .extend(spans.map(|span| ExportedSpan { node: node.to_owned(), span }));
        }
        Ok(Response::new(ExportTraceServiceResponse::default()))
    }
}

impl Collector {
    async fn start(address: &str, tls: Option<ServerTlsConfig>) -> Self {
        let collector = Self::default();
        let listener = TcpListener::bind(address).await.expect("a free port");
        let mut server = tonic::transport::Server::builder();
        if let Some(tls) = tls {
            server = server.tls_config(tls).expect("a certificate and its key");
        }
        let service = TraceServiceServer::new(collector.clone());
        tokio::spawn(server.serve_with_incoming(service, TcpListenerStream::new(listener)));
        collector
    }

    /// The spans received for a trace.
    fn trace(&self, id: u128) -> Vec<ExportedSpan> {
        let exported = self.exported.lock().expect("no panic");
        exported.iter().filter(|exported| exported.span.trace_id == id.to_be_bytes()).cloned().collect()
    }

    /// Waits until a trace includes each of these spans as often as it is listed.
    async fn await_spans(&self, id: u128, spans: &[&str]) -> Vec<ExportedSpan> {
        retry(60, async || {
            let exported = self.trace(id);
            let is_complete = |name: &&str| {
                let wanted = spans.iter().filter(|listed| *listed == name).count();
                exported.iter().filter(|exported| exported.span.name == *name).count() >= wanted
            };
            if spans.iter().all(is_complete) {
                Ok(exported)
            } else {
                Err(format!("{spans:?} are not all in {exported:#?}"))
            }
        })
        .await
    }
}

fn traced<T>(message: T, trace: u128, sampled: bool) -> Request<T> {
    let mut request = Request::new(message);
    let parent = format!("00-{trace:032x}-{CALLER:016x}-{:02x}", u8::from(sampled));
    request.metadata_mut().insert("traceparent", parent.parse().expect("ASCII"));
    request
}

async fn put(client: &Client, trace: u128, sampled: bool) -> PutResponse {
    let request = traced(ops::put("a-secret-key", "a-secret-value"), trace, sampled);
    client.kv().put(request).await.expect("a put").into_inner()
}

fn endpoint(url: &str) -> (String, String) {
    ("OTEL_EXPORTER_OTLP_ENDPOINT".to_owned(), url.to_owned())
}

#[tokio::test]
async fn a_request_through_a_replica_is_one_trace_over_both_nodes() {
    netsy_only!();
    let address = free_address();
    let collector = Collector::start(&address, None).await;
    let mut nodes = Nodes::new(3, "");
    for number in 1..=3 {
        nodes.node(number).options_mut().env.push(endpoint(&format!("http://{address}")));
    }
    nodes.start().await;
    nodes.await_voters(3).await;
    let primary = nodes.primary().await;
    let replica = primary % 3 + 1;
    let client = nodes.node(replica).client().await;
    let (primary_name, replica_name) = (format!("n{primary}"), format!("n{replica}"));

    put(&client, 1, false).await;
    let written = put(&client, 2, true).await.header.expect("a header").revision;
    let (method, get) = ("etcdserverpb.KV/Put", "etcdserverpb.KV/Range");
    let exported = collector.await_spans(2, &["local commit", "write", "forward", method, method]).await;
    let one = |node: &str, name: &str| {
        let found: Vec<&ExportedSpan> =
            exported.iter().filter(|exported| exported.node == node && exported.span.name == name).collect();
        let [one] = found[..] else { panic!("{node} tells of {name} {} times: {exported:#?}", found.len()) };
        one
    };
    // The chain of spans from the client's call to the disk.
    let asked = one(&replica_name, method);
    assert_eq!(asked.span.parent_span_id, CALLER.to_be_bytes());
    assert_eq!((asked.text("rpc.method"), asked.text("rpc.response.status_code")), (method, "OK"));
    let forward = one(&replica_name, "forward");
    assert_eq!((&forward.span.parent_span_id, forward.text("netsy.node")), (&asked.span.span_id, &primary_name[..]));
    let done = one(&primary_name, method);
    assert_eq!(
        (&done.span.parent_span_id, done.text("netsy.passed_on_by")),
        (&forward.span.span_id, &replica_name[..])
    );
    let write = one(&primary_name, "write");
    assert_eq!(write.span.parent_span_id, done.span.span_id);
    assert_eq!(one(&primary_name, "local commit").span.parent_span_id, write.span.span_id);
    let [evaluated, committed] = &write.span.events[..] else { panic!("{write:#?}") };
    assert_eq!((&evaluated.name[..], &committed.name[..]), ("evaluated", "committed"));
    assert_eq!(text(&committed.attributes, "netsy.write_path"), "quorum");
    let revision = evaluated.attributes.iter().find(|attribute| attribute.key == "netsy.revision");
    let revision = revision.and_then(|attribute| attribute.value.as_ref()?.value.clone());
    assert_eq!(revision, Some(any_value::Value::IntValue(written)));
    // A node sends spans in the order in which they end.
    assert!(collector.trace(1).is_empty(), "its client did not want it traced");

    client.kv().range(traced(ops::get("a-secret-key"), 3, true)).await.expect("a read");
    let exported = collector.await_spans(3, &["confirm read", get]).await;
    assert!(exported.iter().all(|exported| exported.node == replica_name), "{exported:#?}");

    // With `quorum` 0, the upload is part of the request's trace.
    nodes.command(primary, &["cluster", "set", "--quorum", "0"]).expect("set");
    put(&client, 4, true).await;
    let exported = collector.await_spans(4, &["upload", "write", "forward"]).await;
    let write = exported.iter().find(|exported| exported.span.name == "write").expect("a write");
    assert_eq!(text(&write.span.events[1].attributes, "netsy.write_path"), "object_log");

    for exported in collector.exported.lock().expect("no panic").iter() {
        let attributes =
            exported.span.attributes.iter().chain(exported.span.events.iter().flat_map(|event| &event.attributes));
        let names =
            exported.span.events.iter().map(|event| &event.name).chain(attributes.map(|attribute| &attribute.key));
        let is_method = exported.span.name.contains('/');
        for name in names.chain((!is_method).then_some(&exported.span.name)) {
            assert!(DOCS.contains(&format!("`{name}`")), "docs/reference/traces.md does not have {name}");
        }
    }
    let bytes = collector.bytes.lock().expect("no panic");
    assert!(!bytes.windows(8).any(|bytes| bytes == b"a-secret"), "a key or a value was told");
}

#[tokio::test]
async fn nothing_is_traced_unless_tracing_is_enabled() {
    netsy_only!();
    let mut server = Server::start().await;
    put(&server.client().await, 1, true).await;
    server.stop().await;
    assert!(!server.whole_log().contains("traces_begun"));

    // `OTEL_SDK_DISABLED` overrides a configured endpoint.
    let directory = tempfile::tempdir().expect("a directory");
    let dir = directory.path().display().to_string();
    server.command(&["certs", "ca", "--cluster-id", "c", "--dir", &dir]).expect("a CA");
    server.command(&["certs", "node", "collector", "--dir", &dir]).expect("a certificate");
    let file = |name: &str| std::fs::read(directory.path().join(name)).expect("a file");
    let identity = tonic::transport::Identity::from_pem(file("node-collector.crt"), file("node-collector.key"));
    let address = free_address();
    let collector = Collector::start(&address, Some(ServerTlsConfig::new().identity(identity))).await;
    let authority = ("OTEL_EXPORTER_OTLP_CERTIFICATE".to_owned(), format!("{dir}/ca.crt"));
    let usual = vec![endpoint(&format!("https://{address}")), authority];
    server.options_mut().env = [usual.clone(), vec![("OTEL_SDK_DISABLED".to_owned(), "true".to_owned())]].concat();
    server.start_again().await;
    put(&server.client().await, 2, true).await;
    server.stop().await;
    assert!(!server.whole_log().contains("traces_begun"));

    // With this sampler, only requests that the client sampled are traced.
    let sampler = ("OTEL_TRACES_SAMPLER".to_owned(), "parentbased_always_off".to_owned());
    server.options_mut().env = [usual, vec![sampler]].concat();
    server.start_again().await;
    let client = server.client().await;
    client.put("k", "v").await;
    put(&client, 3, true).await;
    // Shutdown flushes the queued spans.
    server.stop().await;
    let exported = collector.exported.lock().expect("no panic");
    assert!(
        !exported.is_empty() && exported.iter().all(|exported| exported.span.trace_id == 3u128.to_be_bytes()),
        "{exported:#?}"
    );
}

#[tokio::test]
async fn an_unreachable_collector_blocks_nothing_and_is_logged_once() {
    netsy_only!();
    let address = free_address();
    let env = vec![endpoint(&format!("http://{address}"))];
    let server = Server::start_with(Options { env, ..Options::default() }).await;
    let client = server.client().await;
    let failed = "netsy_trace_spans_total{result=\"failure\"}";
    let mut before = 0.0;
    for _ in 0..2 {
        client.put("k", "v").await;
        before = until(&server, "spans that are given up", |found| found[failed] > before).await[failed];
    }
    let count = |event: &str| server.log_since_start().matches(event).count();
    assert_eq!(count("traces_not_sent"), 1);
    let condition = r#"netsy_condition{condition="trace_export_failing",severity="warning"}"#;
    until(&server, "the condition", |found| found[condition] == 1.0).await;

    let collector = Collector::start(&address, None).await;
    put(&client, 1, true).await;
    collector.await_spans(1, &["write"]).await;
    until(&server, "spans that are sent", |found| found["netsy_trace_spans_total{result=\"success\"}"] > 0.0).await;
    logged(&server, 60, &["traces_sent_again"]).await;
    until(&server, "the end of the condition", |found| found[condition] == 0.0).await;
    assert_eq!((count("traces_not_sent"), count("traces_sent_again")), (1, 1));
    assert_eq!(scrape(&server).await["netsy_trace_spans_total{result=\"dropped\"}"], 0.0);
}
