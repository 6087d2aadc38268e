//! The binary's allocator, and its choice between speed and a small resident size.

use mimalloc::sys::{mi_option_purge_delay, mi_option_set_default};

/// Allocator for P4Runtime messages, which consist of thousands of small allocations.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Has freed pages returned to the kernel at once. Otherwise small objects move into the pages that loading a P4 program
/// has freed, and an idle daemon keeps twice the memory that it uses.
pub(crate) fn return_freed_pages_at_once() {
    // Only the default, so that the environment can still set the option.
    // SAFETY: the option exists, and mimalloc reads its value anew at each use.
    unsafe { mi_option_set_default(mi_option_purge_delay, 0) };
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::hint::black_box;

    const BLOCK_KB: usize = 64 << 10;

    fn resident_kb() -> usize {
        let status = fs::read_to_string("/proc/self/status").unwrap();
        let line = status.lines().find(|line| line.starts_with("RssAnon:")).unwrap();
        line.split_whitespace().nth(1).unwrap().parse().unwrap()
    }

    #[test]
    fn a_freed_block_is_no_longer_resident() {
        super::return_freed_pages_at_once();
        let block = black_box(vec![1_u8; BLOCK_KB << 10]);
        let with_block = resident_kb();

        drop(block);
        assert!(resident_kb() + BLOCK_KB / 2 < with_block);
    }
}
