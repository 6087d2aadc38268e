//! Transparent huge pages, which the allocator asks for. With them, an idle daemon has two to four times the memory that it
//! uses.

/// The setting holds for this process from now on, and for its children.
pub fn allow_huge_pages(are_allowed: bool) {
    // A kernel without huge pages has nothing to change.
    let _ = rustix::thread::disable_transparent_huge_pages(!are_allowed);
}
