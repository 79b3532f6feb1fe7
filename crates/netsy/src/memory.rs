//! The process's allocator.
//!
//! The C library's allocator spends a third of the CPU time of a put load in `malloc` and `free`, because requests are
//! allocated on one thread and freed on another (decision 0007).

#![allow(unsafe_code, reason = "implements the global allocator")]

use libmimalloc_sys as mi;
use netsy_runtime::activity;
use std::alloc::{GlobalAlloc, Layout};
use std::time::Duration;

/// The alignment of every allocation of at least this size (`MI_MAX_ALIGN_SIZE`).
const ALIGN: usize = 16;

/// How often an idle process returns its free memory.
const RELEASE_INTERVAL: Duration = Duration::from_secs(5);

/// How long a blocking thread waits for work before it exits and frees its heap. The threads take turns, so with a longer
/// wait an idle node's few file operations would keep all the threads of a past burst alive.
pub(crate) const IDLE_THREAD_LIFETIME: Duration = Duration::from_secs(1);

unsafe extern "C" {
    /// The crate declares it only with a feature that would compile more of mimalloc's interface.
    safe fn mi_collect(force: bool);
}

/// Returns free memory to the system while the process is idle. mimalloc does that only in the course of later allocations.
pub(crate) async fn release_while_idle() {
    loop {
        tokio::time::sleep(RELEASE_INTERVAL).await;
        if activity::is_idle() {
            mi_collect(true);
        }
    }
}

/// mimalloc, without its Rust wrapper. The wrapper always requests an explicit alignment, although almost nothing needs
/// more than the default. If no free block is available, that takes a slower path and a larger block, and also makes
/// freeing slower.
struct Allocator;

#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

fn is_aligned_anyway(size: usize, align: usize) -> bool {
    align <= ALIGN && align <= size
}

// SAFETY: mimalloc behaves like `malloc`. Blocks have the requested size, and are aligned to `ALIGN` or, if they are
// smaller, to the greatest power of two in their size. The `_aligned` functions give the requested alignment. `mi_free`
// and `mi_realloc` accept both kinds of block. None of them unwinds.
unsafe impl GlobalAlloc for Allocator {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        let size = layout.size();
        let align = layout.align();
        // SAFETY: see above.
        unsafe { if is_aligned_anyway(size, align) { mi::mi_malloc(size) } else { mi::mi_malloc_aligned(size, align) } }
            .cast()
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        let size = layout.size();
        let align = layout.align();
        // SAFETY: see above.
        unsafe { if is_aligned_anyway(size, align) { mi::mi_zalloc(size) } else { mi::mi_zalloc_aligned(size, align) } }
            .cast()
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, _: Layout) {
        // SAFETY: see above; this allocator returned the block.
        unsafe { mi::mi_free(block.cast()) }
    }

    #[inline]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        let block = block.cast();
        let align = layout.align();
        // SAFETY: see above; this allocator returned the block.
        unsafe {
            if is_aligned_anyway(size, align) {
                mi::mi_realloc(block, size)
            } else {
                mi::mi_realloc_aligned(block, size, align)
            }
        }
        .cast()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocks_are_aligned_and_keep_their_content() {
        let mut blocks = Vec::new();
        for align in [1, 2, 4, 8, 16, 32, 4096] {
            for size in (1..300).chain([1000, 5000, 70_000, 3 << 20]) {
                let layout = Layout::from_size_align(size, align).expect("a layout");
                // SAFETY: no size is 0, only written or zeroed bytes are read, and each block is returned with its
                // layout.
                unsafe {
                    let block = if size % 2 == 0 { ALLOCATOR.alloc(layout) } else { ALLOCATOR.alloc_zeroed(layout) };
                    assert!(!block.is_null() && block.addr().is_multiple_of(align), "{layout:?}");
                    assert!(size % 2 == 0 || *block.add(size - 1) == 0, "{layout:?}");
                    block.write_bytes(size as u8, size);
                    let larger = Layout::from_size_align(size * 2, align).expect("a layout");
                    let block = ALLOCATOR.realloc(block, layout, larger.size());
                    assert!(block.addr().is_multiple_of(align) && *block.add(size - 1) == size as u8, "{layout:?}");
                    blocks.push((block, larger));
                }
            }
        }
        for (block, layout) in blocks {
            // SAFETY: each block was allocated above with this layout.
            unsafe { ALLOCATOR.dealloc(block, layout) }
        }
    }
}
