//! Runs asynchronous work from a command that has no runtime.

use anyhow::Context;

/// Runs `work` on this thread. A blocking call that `work` gave up on, as on a hung disk, does not delay the return.
pub fn block_on<T>(work: impl Future<Output = T>) -> anyhow::Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().context("starting the runtime")?;
    let result = runtime.block_on(work);
    runtime.shutdown_background();
    Ok(result)
}
