//! OpenTelemetry traces of requests. docs/reference/traces.md lists the spans.
//!
//! The transport that receives a request starts its span and polls the request's future [`within`] it, so that the code
//! below can find the span. With tracing off, a request costs one atomic load. Unsampled requests have no spans.

use netsy_api::ids::NodeId;
use opentelemetry::global::{self, BoxedTracer};
use opentelemetry::trace::{Span as _, SpanBuilder, SpanKind, Status, TraceContextExt, Tracer};
use opentelemetry::{Context as TraceContext, KeyValue, Value};
use pin_project_lite::pin_project;
use std::collections::HashMap;
use std::future::Future;
use std::pin::Pin;
use std::sync::OnceLock;
use std::sync::atomic::AtomicU64;
use std::task::{Context, Poll};

pub use opentelemetry::propagation::Extractor;

static TRACER: OnceLock<BoxedTracer> = OnceLock::new();

/// Turns tracing on, with OpenTelemetry's global provider and propagator.
pub fn start() {
    tracer();
}

/// Whether requests are traced.
pub fn is_on() -> bool {
    TRACER.get().is_some()
}

fn tracer() -> &'static BoxedTracer {
    TRACER.get_or_init(|| global::tracer("netsy"))
}

/// Counts of finished spans, by export outcome.
#[derive(Debug, Default)]
pub struct SpanCounts {
    /// Accepted by the collector.
    pub sent: AtomicU64,
    /// Not accepted by the collector.
    pub failed: AtomicU64,
    /// Dropped because the export queue was full.
    pub dropped: AtomicU64,
}

/// This process's span counts.
pub static SPANS: SpanCounts =
    SpanCounts { sent: AtomicU64::new(0), failed: AtomicU64::new(0), dropped: AtomicU64::new(0) };

/// An open span. Clones share it, and it ends when the last one is dropped.
///
/// Its attributes are sizes, counts, revisions, status codes and node names, never keys or values.
#[derive(Clone, Debug)]
pub struct Span(TraceContext);

/// Starts the span of an incoming request, in the trace that its headers name. `None` if it is not traced.
pub fn begin(name: &'static str, headers: &dyn Extractor) -> Option<Span> {
    let tracer = TRACER.get()?;
    let caller =
        global::get_text_map_propagator(|headers_of| headers_of.extract_with_context(&TraceContext::new(), headers));
    let span = tracer.build_with_context(SpanBuilder::from_name(name).with_kind(SpanKind::Server), &caller);
    span.is_recording().then(|| Span(caller.with_span(span)))
}

/// The span that the caller is being polled in.
pub fn current() -> Option<Span> {
    TRACER.get()?;
    TraceContext::map_current(|current| current.has_active_span().then(|| Span(current.clone())))
}

/// Starts a child of the current span, if there is one.
pub fn child_span(name: &'static str) -> Option<Span> {
    current().map(|span| span.child_span(name, []))
}

pub(crate) type Attribute = (&'static str, Value);

fn key_values<const N: usize>(attributes: [Attribute; N]) -> Vec<KeyValue> {
    attributes.into_iter().map(|(what, value)| KeyValue::new(what, value)).collect()
}

impl Span {
    /// Starts a child span.
    pub fn child_span<const N: usize>(&self, name: &'static str, attributes: [Attribute; N]) -> Self {
        self.child(SpanBuilder::from_name(name).with_attributes(key_values(attributes)))
    }

    /// Starts a client span for a call to another node.
    pub fn call(&self, name: &'static str, node: &NodeId) -> Self {
        let node = KeyValue::new("netsy.node", node.as_str().to_owned());
        self.child(SpanBuilder::from_name(name).with_kind(SpanKind::Client).with_attributes([node]))
    }

    fn child(&self, span: SpanBuilder) -> Self {
        Self(self.0.with_span(tracer().build_with_context(span, &self.0)))
    }

    /// The headers that propagate the trace to another node.
    pub fn headers(&self) -> HashMap<String, String> {
        let mut headers = HashMap::new();
        global::get_text_map_propagator(|headers_of| headers_of.inject_context(&self.0, &mut headers));
        headers
    }

    /// Sets an attribute.
    pub fn set(&self, what: &'static str, value: impl Into<Value>) {
        self.0.span().set_attribute(KeyValue::new(what, value));
    }

    /// Adds an event.
    pub fn event<const N: usize>(&self, name: &'static str, attributes: [Attribute; N]) {
        self.0.span().add_event(name, key_values(attributes));
    }

    /// Sets the span's status to error.
    pub fn failed(&self) {
        self.0.span().set_status(Status::error(""));
    }
}

/// Polls `work` within a span, if there is one.
pub fn within<F: Future>(span: Option<Span>, work: F) -> Within<F> {
    Within { work, span }
}

pin_project! {
    /// The future that [`within`] returns.
    pub struct Within<F> {
        #[pin]
        work: F,
        span: Option<Span>,
    }
}

impl<F: Future> Future for Within<F> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        let this = self.project();
        let _attached = this.span.as_ref().map(|span| span.0.clone().attach());
        this.work.poll(cx)
    }
}
