//! The process's allocator.
//!
//! The C library's allocator spends a third of the CPU time of a put load in `malloc` and `free`, because requests are
//! allocated on one thread and freed on another (decision 0007).

use netsy_runtime::activity;
use std::time::Duration;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// How often an idle process returns its free memory.
const RELEASE_INTERVAL: Duration = Duration::from_secs(5);

/// How long a blocking thread waits for work before it exits and frees its heap. The threads take turns, so with a longer
/// wait an idle node's few file operations would keep all the threads of a past burst alive.
pub(crate) const IDLE_THREAD_LIFETIME: Duration = Duration::from_secs(1);

/// Returns free memory to the system while the process is idle. mimalloc does that only in the course of later allocations.
pub(crate) async fn release_while_idle() {
    loop {
        tokio::time::sleep(RELEASE_INTERVAL).await;
        if activity::is_idle() {
            mimalloc::collect(true);
        }
    }
}
