//! Measures the peak memory use of a parser.

use std::{
    alloc::{GlobalAlloc, Layout, System},
    cell::Cell,
};

/// An allocator that counts the allocated bytes of each thread separately, because tests run at the same time.
struct CountingAllocator;

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

thread_local! {
    /// Bytes that this thread has allocated and not freed. Can be negative, because a thread can free memory of other
    /// threads.
    static ALLOCATED_BYTES: Cell<isize> = const { Cell::new(0) };
    static ALLOCATED_BYTES_MAX: Cell<isize> = const { Cell::new(0) };
}

fn count_allocation(change: isize) {
    let allocated = ALLOCATED_BYTES.get() + change;
    ALLOCATED_BYTES.set(allocated);
    ALLOCATED_BYTES_MAX.set(ALLOCATED_BYTES_MAX.get().max(allocated));
}

// SAFETY: all memory comes from the system's allocator. The counters do not allocate and have no destructor.
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count_allocation(layout.size() as isize);
        // SAFETY: the caller fulfils the contract of `alloc`.
        unsafe { System.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        count_allocation(layout.size() as isize);
        // SAFETY: the caller fulfils the contract of `alloc_zeroed`.
        unsafe { System.alloc_zeroed(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        count_allocation(-(layout.size() as isize));
        // SAFETY: the caller fulfils the contract of `dealloc`.
        unsafe { System.dealloc(pointer, layout) }
    }
}

/// Runs `parse`. Panics if its peak memory use is higher than `bytes_max`.
pub fn with_limit<T>(bytes_max: usize, parse: impl FnOnce() -> T) -> T {
    // Loads the definitions of all protobuf messages first. They stay in memory and must not count for `parse`.
    let _ = actd_store::text::descriptor("authpb.User");
    let bytes_before = ALLOCATED_BYTES.get();
    ALLOCATED_BYTES_MAX.set(bytes_before);
    let result = parse();
    let peak_bytes = ALLOCATED_BYTES_MAX.get() - bytes_before;
    assert!(peak_bytes <= bytes_max as isize, "took {peak_bytes} bytes of memory, more than {bytes_max}");
    result
}
