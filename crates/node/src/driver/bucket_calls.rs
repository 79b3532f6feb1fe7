//! Runs the engine's bucket requests, each in a task of its own.

use crate::driver::{Driver, Workers};
use crate::telemetry::faults::Subject;
use netsy_api::ids::Nonce;
use netsy_protocol::command::StoreCall;
use netsy_protocol::delegation::Elections;
use netsy_protocol::event::{CallId, Event, StoreResult};
use std::time::Duration;
use tokio::sync::oneshot;

/// The pause after a failure to create the cluster. The engine retries at once, and each attempt reads the bootstrap file,
/// which may hold gigabytes.
const CREATE_RETRY_PAUSE: Duration = Duration::from_secs(2);

impl Driver {
    pub(super) fn begin_call(&self, call: CallId, request: StoreCall) {
        let (cancel, mut cancelled) = oneshot::channel();
        let subject = Subject::of(&request);
        self.context.health.faults.begun(subject);
        let loads = matches!(request, StoreCall::LoadLog);
        let creates_cluster = matches!(request, StoreCall::SwapManifest { expected: None, .. });
        let cancellable = loads || matches!(request, StoreCall::CreateSeal { .. });
        if cancellable {
            self.cancellations.lock().insert(call, cancel);
        }
        self.spawn("a call to object storage", |driver| async move {
            let (result, elections) = tokio::select! {
                biased;
                result = driver.call(call, request) => result,
                Ok(()) = &mut cancelled, if cancellable => (StoreResult::Unknown, None),
            };
            let progress = &driver.workers.loader.progress;
            driver.context.health.faults.ended(subject, &result, loads && progress.is_refused_here());
            let pause = if loads { progress.pause_after(&result) } else { Duration::ZERO };
            if !pause.is_zero() {
                let _ = tokio::time::timeout(pause, cancelled).await;
            }
            if creates_cluster && matches!(result, StoreResult::Refused(_)) {
                tokio::time::sleep(CREATE_RETRY_PAUSE).await;
            }
            driver.cancellations.lock().remove(&call);
            driver.step(|engine, now| {
                if let Some((nonce, elections)) = elections {
                    engine.manifest_has_elections(nonce, elections);
                }
                engine.handle(now, Event::StoreDone { call, result });
            });
        });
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

    /// Also returns who elects according to the manifest that was read, if one was.
    async fn call(&self, call: CallId, request: StoreCall) -> (StoreResult, Option<(Nonce, Elections)>) {
        let Workers { loader, control, .. } = &self.workers;
        let result = match request {
            StoreCall::LoadLog => loader.load_log(self, call).await,
            StoreCall::CreateSeal { seq, term } => loader.create_seal(self, call, seq, term).await,
            StoreCall::CheckSeal { seq } => loader.check_seal(seq).await,
            other => return control.call(other, self).await,
        };
        (result, None)
    }
}
