//! Deadlines for futures on the request path.

use crate::status::Status;
use pin_project_lite::pin_project;
use std::pin::Pin;
use std::task::{Context, Poll};
use tokio::time::{Instant, Sleep};

/// Waits for `work` until `deadline`, and then fails with `late()`. It sets a timer only if `work` is pending.
pub fn until<F: Future>(deadline: Instant, late: fn() -> Status, work: F) -> Until<F> {
    Until { work, deadline, late, timer: None }
}

pin_project! {
    /// The future of [`until`]. Every call contains one, so it is implemented manually to avoid storing `work` twice.
    pub struct Until<F> {
        #[pin]
        work: F,
        deadline: Instant,
        late: fn() -> Status,
        timer: Option<Pin<Box<Sleep>>>,
    }
}

impl<F: Future> Future for Until<F> {
    type Output = Result<F::Output, Status>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.project();
        if let Poll::Ready(done) = this.work.poll(cx) {
            return Poll::Ready(Ok(done));
        }
        let timer = this.timer.get_or_insert_with(|| Box::pin(tokio::time::sleep_until(*this.deadline)));
        timer.as_mut().poll(cx).map(|()| Err((this.late)()))
    }
}
