//! Returns unused memory to the kernel.

#![allow(unsafe_code, reason = "two calls of the C library")]

/// Frees the pages of `buffer`, which must be whole pages of a private anonymous mapping. It reads as zeros afterwards.
pub(crate) fn discard(buffer: &mut [u8]) {
    // SAFETY: it changes only the content of memory that is borrowed exclusively, and any bytes are valid there.
    unsafe { libc::madvise(buffer.as_mut_ptr().cast(), buffer.len(), libc::MADV_DONTNEED) };
}

/// Frees the unused pages inside the heap, which glibc keeps otherwise.
pub(crate) fn trim_heap() {
    #[cfg(target_env = "gnu")]
    // SAFETY: it takes no pointer, and is thread-safe.
    unsafe {
        libc::malloc_trim(0);
    }
}
