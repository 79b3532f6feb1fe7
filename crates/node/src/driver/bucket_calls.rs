//! Runs the engine's bucket requests, each in a task of its own.

use crate::driver::control::Response;
use crate::driver::{Driver, Workers};
use crate::error::StartError;
use crate::telemetry::faults::Subject;
use netsy_api::ids::Term;
use netsy_protocol::command::BucketCall;
use netsy_protocol::event::{BucketResult, CallId, Event};
use std::time::Duration;
use tokio::sync::oneshot;

/// The pause after a failure to create the cluster. The engine retries at once, and each attempt reads the bootstrap file,
/// which may hold gigabytes.
const CREATE_RETRY_PAUSE: Duration = Duration::from_secs(2);

impl Driver {
    /// Runs `request` in a task, and reports its result to the engine.
    pub(super) fn begin_call(&self, call: CallId, request: BucketCall) {
        let (cancel, mut cancelled) = oneshot::channel();
        let subject = Subject::of(&request);
        self.context.health.faults.begun(subject);

        let is_load = matches!(request, BucketCall::LoadLog);
        let creates_cluster = matches!(request, BucketCall::SwapManifest { expected: None, .. });
        let cancellable = is_load || matches!(request, BucketCall::CreateSeal { .. });
        if cancellable {
            self.cancellations.lock().insert(call, cancel);
        }

        self.spawn("a call to object storage", |driver| async move {
            let response = tokio::select! {
                biased;
                response = driver.call(call, request) => response,
                Ok(()) = &mut cancelled, if cancellable => Response::Other(BucketResult::Unknown),
            };

            let result = match &response {
                Response::Manifest(_) => &BucketResult::Done,
                Response::Other(result) => result,
            };
            let progress = &driver.workers.loader.progress;
            driver.context.health.faults.ended(subject, result, is_load && progress.is_refused_here());

            // The engine retries at once, so back off before reporting a refusal.
            // The pause is zero unless the load was refused, and doubles with each consecutive refusal, up to a limit.
            let pause = if is_load { progress.pause_after(result) } else { Duration::ZERO };
            if !pause.is_zero() {
                let _ = tokio::time::timeout(pause, cancelled).await;
            }
            if creates_cluster && matches!(result, BucketResult::Refused(_)) {
                tokio::time::sleep(CREATE_RETRY_PAUSE).await;
            }

            driver.cancellations.lock().remove(&call);
            driver.handle(match response {
                Response::Manifest(state) => Event::ManifestRead(call, state),
                Response::Other(result) => Event::BucketDone { call, result },
            });
        });
    }

    pub(super) fn test_bucket(&self, term: Term) {
        self.spawn("testing the bucket", |driver| async move {
            let tested = driver.workers.control.test_bucket().await;
            let passed =
                tested.inspect_err(|error| tracing::debug!(%error, "the bucket failed its test")).unwrap_or(false);
            driver.handle(Event::BucketTested { term, passed });
        });
    }

    /// The same test for an operator, without a report to the engine.
    pub(crate) async fn is_bucket_usable(&self) -> Result<bool, StartError> {
        self.workers.control.test_bucket().await
    }

    /// Whether the object log is being loaded or sealed, which are the calls that can be cancelled.
    pub(crate) fn is_loading(&self) -> bool {
        !self.cancellations.lock().is_empty() && !self.workers.loader.progress.was_refused()
    }

    pub(super) fn cancel_call(&self, call: CallId) {
        if let Some(cancel) = self.cancellations.lock().remove(&call) {
            // The request may have just finished.
            let _ = cancel.send(());
        }
    }

    async fn call(&self, call: CallId, request: BucketCall) -> Response {
        let Workers { loader, control, .. } = &self.workers;
        Response::Other(match request {
            BucketCall::LoadLog => loader.load_log(self, call).await,
            BucketCall::CreateSeal { seq, term } => loader.create_seal(self, call, seq, term).await,
            BucketCall::CheckSeal { seq } => loader.check_seal(seq).await,
            other => return control.call(other, self).await,
        })
    }
}
