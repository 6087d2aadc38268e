//! The datagrams that one system call has received, which a socket hands on one by one.
//!
//! The call fills several buffers. Each holds one datagram, or several from one sender that the kernel has coalesced
//! (`UDP_GRO`); these have the same length, the *stride*, except for the last.

use std::io::{self, IoSliceMut};
use std::ops::Range;

use quinn_udp::{BATCH_SIZE, RecvMeta};

use super::{MAX_PAYLOAD, Path};
use crate::ecn::Ecn;

/// Received datagrams that are not handed on yet.
pub(super) struct ReceivedBatch {
    buffers: Vec<u8>,
    /// Source and lengths for each buffer.
    meta: [RecvMeta; BATCH_SIZE],
    /// Range of the buffers that still contain datagrams.
    filled: Range<usize>,
    /// Offset of the next datagram in its buffer.
    at: usize,
    /// ECN field of the datagram that was handed on last.
    last_ecn: Ecn,
}

impl ReceivedBatch {
    /// Replaces the batch by what `receive` reads. That returns the number of buffers that it has filled.
    pub(super) fn fill(
        &mut self,
        receive: impl FnOnce(&mut [IoSliceMut<'_>], &mut [RecvMeta]) -> io::Result<usize>,
    ) -> io::Result<()> {
        if self.buffers.is_empty() {
            // Unlike `resize`, this touches no page, so only the buffers in use take memory.
            self.buffers = vec![0; BATCH_SIZE * MAX_PAYLOAD];
        }
        let mut chunks = self.buffers.as_chunks_mut::<MAX_PAYLOAD>().0.iter_mut().map(|chunk| &mut chunk[..]);
        let mut buffers: [_; BATCH_SIZE] = std::array::from_fn(|_| IoSliceMut::new(chunks.next().unwrap_or_default()));

        // The batch is empty if the call fails.
        self.filled = 0..0;
        self.at = 0;
        self.filled.end = receive(&mut buffers, &mut self.meta)?;
        Ok(())
    }

    /// Copies the next datagram, truncated to the buffer.
    pub(super) fn next(&mut self, buffer: &mut [u8]) -> Option<(Path, Range<usize>)> {
        if self.filled.is_empty() {
            return None;
        }
        let meta = self.meta[self.filled.start];
        let coalesced = &self.buffers[self.filled.start * MAX_PAYLOAD..][..meta.len];
        let datagram = &coalesced[self.at..coalesced.len().min(self.at + meta.stride)];

        self.at += datagram.len();
        if self.at == coalesced.len() {
            self.filled.start += 1;
            self.at = 0;
        }

        self.last_ecn = meta.ecn.map_or(Ecn::NotEct, |ecn| Ecn::from_bits(ecn as u8));
        let length = datagram.len().min(buffer.len());
        buffer[..length].copy_from_slice(&datagram[..length]);
        Some((Path { remote: meta.addr, local: meta.dst_ip }, 0..length))
    }

    pub(super) fn last_ecn(&self) -> Ecn {
        self.last_ecn
    }
}

impl Default for ReceivedBatch {
    fn default() -> Self {
        Self {
            buffers: Vec::new(),
            meta: [RecvMeta::default(); BATCH_SIZE],
            filled: 0..0,
            at: 0,
            last_ecn: Ecn::NotEct,
        }
    }
}
