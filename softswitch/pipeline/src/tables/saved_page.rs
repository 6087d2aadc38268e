//! A page of a P4 register's contents, in the form in which the switch saves it to a file, so that the register
//! outlasts the process.
//!
//! ```text
//!   │ 511 words of the register │ checksum │      4096 bytes
//! ```
//! The checksum tells a damaged page when the file is read. A page of zeros has the checksum 0, so a part of the file
//! that was never written is a valid, empty page.
//!
//! Only `dmux-softswitch` uses the type. It is in this crate because the switch copies all registers several times a
//! second, and test builds optimise only this crate.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

/// Set in each checksum but that of a page of zeros, which is zero itself.
const HAS_CONTENT: u64 = 1 << 32;

/// [`WORDS`](Self::WORDS) words of a register, and then their checksum, all little-endian.
#[derive(Debug, Clone)]
pub struct SavedPage([u8; Self::BYTES]);

impl Default for SavedPage {
    fn default() -> Self {
        Self([0; Self::BYTES])
    }
}

impl SavedPage {
    /// Length of a page.
    pub const BYTES: usize = 4096;
    /// Words of a register in one page.
    pub const WORDS: usize = Self::BYTES / size_of::<u64>() - 1;
    const CHECKSUM_AT: usize = Self::WORDS * size_of::<u64>();

    /// The page with these saved bytes; `None` if the checksum is wrong.
    pub fn verified(bytes: [u8; Self::BYTES]) -> Option<Self> {
        let (content, stored) = bytes.split_at(Self::CHECKSUM_AT);
        let expected = if content.iter().all(|byte| *byte == 0) { 0 } else { checksum(content) };
        if stored == expected.to_le_bytes() { Some(Self(bytes)) } else { None }
    }

    /// The bytes to save.
    pub fn bytes(&self) -> &[u8; Self::BYTES] {
        &self.0
    }

    /// Fills the page with up to [`WORDS`](Self::WORDS) words and then zeros, and returns its checksum.
    pub fn copy_from(&mut self, words: &[AtomicU64]) -> u64 {
        let (content, stored) = self.0.split_at_mut(Self::CHECKSUM_AT);
        let (used, unused) = content.split_at_mut(size_of_val(words));
        let mut all_bits = 0;
        for (bytes, word) in used.as_chunks_mut().0.iter_mut().zip(words) {
            let value = word.load(Relaxed);
            *bytes = value.to_le_bytes();
            all_bits |= value;
        }
        unused.fill(0);

        let sum = if all_bits == 0 { 0 } else { checksum(content) };
        stored.copy_from_slice(&sum.to_le_bytes());
        sum
    }

    /// Copies the page to the words of a register, which must still be zero.
    pub fn restore(&self, words: &[AtomicU64]) {
        for (bytes, word) in self.0.as_chunks().0.iter().zip(words) {
            // Words that are never written take no memory.
            let value = u64::from_le_bytes(*bytes);
            if value != 0 {
                word.store(value, Relaxed);
            }
        }
    }
}

fn checksum(content: &[u8]) -> u64 {
    HAS_CONTENT | u64::from(crc32fast::hash(content))
}
