//! No thread that serves requests, replicates or sends heartbeats ever waits for a file, because a disk can hang.
//!
//! Such a thread declares itself, and code that accesses files asserts that it runs on another. Only builds with debug
//! assertions check, so every test of a node checks, and no release fails for it.

use std::cell::Cell;

thread_local! {
    static IS_SERVING: Cell<bool> = const { Cell::new(false) };
}

/// Declares whether the calling thread serves. Returns whether that is a change.
pub fn set(is_serving: bool) -> bool {
    IS_SERVING.replace(is_serving) != is_serving
}

/// Call it before a file access.
#[track_caller]
#[inline]
pub fn assert_may_wait() {
    debug_assert!(!IS_SERVING.get(), "a serving thread must not wait for a file: use a blocking thread");
}

/// Runs `work` at once, or on a new thread if this one serves. For destructors, which can run anywhere.
pub fn run_elsewhere(work: impl FnOnce() + Send + 'static) {
    if !IS_SERVING.get() {
        return work();
    }

    // Without a thread the work is dropped, so it must be optional.
    let _ = std::thread::Builder::new().name("netsy-remove".to_owned()).spawn(work);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_serving_thread_may_not_wait() {
        let access = |is_serving| {
            let thread = std::thread::spawn(move || {
                set(is_serving);
                assert_may_wait();
            });
            thread.join().is_ok()
        };
        assert_eq!([access(false), access(true)], [true, !cfg!(debug_assertions)]);
    }
}
