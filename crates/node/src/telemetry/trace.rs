//! Traces of requests, as OpenTelemetry has them. docs/traces.md lists the spans.
//!
//! Whoever takes a request in begins its trace and has the request's future polled [`within`] it: what is done for the
//! request finds it there. Traces that are off cost a request one load, and those that are not sampled have no spans.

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

/// Requests are traced from here on, with OpenTelemetry's global provider and propagator.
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

/// Spans that ended, by what became of them.
#[derive(Debug, Default)]
pub struct SpanCounts {
    /// The collector took them.
    pub sent: AtomicU64,
    /// The collector did not.
    pub failed: AtomicU64,
    /// More waited to be sent than may.
    pub dropped: AtomicU64,
}

/// Of this process.
pub static SPANS: SpanCounts =
    SpanCounts { sent: AtomicU64::new(0), failed: AtomicU64::new(0), dropped: AtomicU64::new(0) };

/// A span that is under way. Clones are the same one; it ends with the last of them.
///
/// What it tells are sizes, counts, revisions, codes and names of nodes, never a key or a value.
#[derive(Clone, Debug)]
pub struct Span(TraceContext);

/// Begins the span of a request that comes in, as a part of the trace that its headers name. `None`: it is not traced.
pub fn begin(name: &'static str, headers: &dyn Extractor) -> Option<Span> {
    let tracer = TRACER.get()?;
    let caller =
        global::get_text_map_propagator(|headers_of| headers_of.extract_with_context(&TraceContext::new(), headers));
    let span = tracer.build_with_context(SpanBuilder::from_name(name).with_kind(SpanKind::Server), &caller);
    span.is_recording().then(|| Span(caller.with_span(span)))
}

/// The span within which the caller is polled.
pub fn current() -> Option<Span> {
    TRACER.get()?;
    TraceContext::map_current(|current| current.has_active_span().then(|| Span(current.clone())))
}

/// Begins a part of what is worked on, if that is traced.
pub fn part(name: &'static str) -> Option<Span> {
    current().map(|span| span.part(name, []))
}

type Attribute = (&'static str, Value);

fn key_values<const N: usize>(attributes: [Attribute; N]) -> Vec<KeyValue> {
    attributes.into_iter().map(|(what, value)| KeyValue::new(what, value)).collect()
}

impl Span {
    /// Begins a part of it.
    pub fn part<const N: usize>(&self, name: &'static str, attributes: [Attribute; N]) -> Self {
        self.child(SpanBuilder::from_name(name).with_attributes(key_values(attributes)))
    }

    /// Begins a part that another node does.
    pub fn call(&self, name: &'static str, node: &NodeId) -> Self {
        let node = KeyValue::new("netsy.node", node.as_str().to_owned());
        self.child(SpanBuilder::from_name(name).with_kind(SpanKind::Client).with_attributes([node]))
    }

    fn child(&self, span: SpanBuilder) -> Self {
        Self(self.0.with_span(tracer().build_with_context(span, &self.0)))
    }

    /// By these its trace goes on elsewhere.
    pub fn headers(&self) -> HashMap<String, String> {
        let mut headers = HashMap::new();
        global::get_text_map_propagator(|headers_of| headers_of.inject_context(&self.0, &mut headers));
        headers
    }

    /// Tells something about it.
    pub fn set(&self, what: &'static str, value: impl Into<Value>) {
        self.0.span().set_attribute(KeyValue::new(what, value));
    }

    /// It came this far.
    pub fn event<const N: usize>(&self, name: &'static str, attributes: [Attribute; N]) {
        self.0.span().add_event(name, key_values(attributes));
    }

    /// It did not do what it was for.
    pub fn failed(&self) {
        self.0.span().set_status(Status::error(""));
    }
}

/// Polls `work` within a span, if there is one.
pub fn within<F: Future>(span: Option<Span>, work: F) -> Within<F> {
    Within { work, span }
}

pin_project! {
    /// See [`within`].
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
