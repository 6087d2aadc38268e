//! Prefetching for lookups in large exact tables. A lookup among a million entries misses the processor's cache twice:
//! at the *bin* of the hash table, and then at the entry's *record* that the bin points to. Each miss takes longer than
//! the rest of a packet. So while a worker processes one frame of a batch, it prefetches for later ones:
//!
//! ```text
//!   frame n: is processed      frame n + 4: its record is prefetched      frame n + 8: its bin is prefetched
//! ```
//! This needs a frame's key before the frame is parsed, so it works for keys that consist of header fields only. The
//! position of a key in a frame is *predicted* to be the same as in the first frame of the batch, or, until that one is
//! processed, as in the first frame of the previous batch. A key is read in *spans* of at most 56 bits, each with one
//! load. A wrong prediction costs a few nanoseconds and affects the processor's cache only.
//!
//! | the worker calls | when |
//! | --- | --- |
//! | `begin` | at the start of a batch |
//! | `prefetch` | when the caller announces a later frame |
//! | `advance` | before it processes a frame |
//! | `update_predictions` | after the first frame, whose slots (64-bit words) tell where its headers were |
//!
//! `side` is the copy of the tables that the batch reads.

use super::scratch::table_bit;
use super::slots::Slots;
use crate::layout::{Header, Slot};
use crate::ops::KeyPart;
use crate::program::Program;
use crate::tables::{Dataplane, Packing, Side};

/// Prefetch distance: number of frames between the call of [`Batch::prefetch`](super::Batch::prefetch) for a frame and
/// its processing.
pub const PREFETCH_DISTANCE: usize = 8;
/// Capacity of the ring of hashes: the current frame and the prefetched ones.
const RING_SIZE: usize = (PREFETCH_DISTANCE + 1).next_power_of_two();
/// Prefetch distance of records, in frames.
const RECORD_DISTANCE: usize = 4;
/// Maximum tables for which keys are prefetched.
const MAX_TABLES: usize = 4;
/// Maximum bits of a span of a key, so that any span lies within eight bytes.
const MAX_SPAN_BITS: u32 = 56;

/// A span of a key, as a position in a header.
struct HeaderBits {
    /// Slot with the header's position in the frame, plus 1.
    origin: Slot,
    /// Offset in bits from the header's start.
    bit: u32,
    width: u32,
    /// The program's mask over the bits.
    mask: u64,
    /// Bit position in the packed key.
    pos: u32,
}

impl HeaderBits {
    /// The span's position in the frame of a processed packet; `None` if its header was not in the frame.
    fn in_frame(&self, slots: Slots<'_>) -> Option<FrameBits> {
        let header_at = (slots.get(self.origin) as usize).checked_sub(1)?;
        let bit = header_at * 8 + self.bit as usize;
        let shift = 64 - (bit % 8) as u32 - self.width;
        Some(FrameBits { byte: bit / 8, shift, mask: self.mask, pos: self.pos })
    }
}

/// A table with its whole key in packet headers.
struct HeaderKey {
    table: usize,
    spans: Vec<HeaderBits>,
}

/// A span of a key, as a predicted position in the frame.
struct FrameBits {
    /// The first of eight bytes that contain the span.
    byte: usize,
    /// The span's distance from the lowest bit of these bytes.
    shift: u32,
    mask: u64,
    pos: u32,
}

/// The predicted position of a table's key in the frames of a batch.
struct PredictedKey {
    table: usize,
    spans: Vec<FrameBits>,
}

/// The prefetch state of one worker.
#[derive(Default)]
pub(super) struct Prefetcher {
    /// The tables for which keys can be predicted.
    header_keys: Vec<HeaderKey>,
    /// Those that are large and in use.
    predictions: Vec<PredictedKey>,
    /// Hashes of the next frames' keys, by frame number in the batch.
    hashes: [[u64; MAX_TABLES]; RING_SIZE],
    /// Number of frames of this batch that were announced, and have their bins prefetched.
    announced: usize,
    /// Number of frames of this batch that have their records prefetched.
    records_prefetched: usize,
    /// Number of announced frames that have been processed.
    processed: usize,
    /// Whether the predictions are from this batch, or none are needed.
    is_up_to_date: bool,
}

impl Prefetcher {
    /// The state for a program, without predictions.
    pub(super) fn new(program: &Program) -> Self {
        let mut header_keys = Vec::new();
        for (table, (info, runtime)) in program.tables.iter().zip(&program.table_runtimes).enumerate() {
            let packing = Packing::of(info, &runtime.key);
            let is_short_key = (1..=2).contains(&packing.words) && packing.ranges.is_empty();
            if is_short_key && let Some(spans) = spans_in_headers(program, &packing.packed) {
                header_keys.push(HeaderKey { table, spans });
            }
        }
        Self { header_keys, ..Self::default() }
    }

    /// Begins a batch. The predictions of the previous batch are used until the first packet is processed.
    #[inline]
    pub(super) fn begin(&mut self, side: &Side) {
        self.announced = 0;
        self.records_prefetched = 0;
        self.processed = 0;
        self.is_up_to_date =
            self.predictions.is_empty() && !self.header_keys.iter().any(|key| side.exceeds_cache(key.table));
    }

    /// Whether to update the predictions from the packet just processed: the first of a batch with several frames.
    #[inline]
    pub(super) fn should_update(&self) -> bool {
        !self.is_up_to_date && self.announced > 1
    }

    /// Updates the predictions from the first packet of a batch: `slots` has its slots after processing, `applied` the
    /// bits of the tables that it was looked up in.
    pub(super) fn update_predictions(&mut self, side: &Side, applied: u64, slots: Slots<'_>) {
        self.is_up_to_date = true;
        self.predictions.clear();

        let is_worthwhile = |key: &&HeaderKey| applied & table_bit(key.table) != 0 && side.exceeds_cache(key.table);
        for key in self.header_keys.iter().filter(is_worthwhile).take(MAX_TABLES) {
            if let Some(spans) = key.spans.iter().map(|span| span.in_frame(slots)).collect() {
                self.predictions.push(PredictedKey { table: key.table, spans });
            }
        }
    }

    /// Adds a frame, and prefetches its bins if there are predictions.
    #[inline]
    pub(super) fn prefetch(&mut self, side: &Side, frame: &[u8]) {
        if !self.predictions.is_empty() && self.announced - self.processed < RING_SIZE {
            self.prefetch_bins(side, frame);
        }
        self.announced += 1;
    }

    fn prefetch_bins(&mut self, side: &Side, frame: &[u8]) {
        let hashes = &mut self.hashes[self.announced % RING_SIZE];
        for (prediction, hash) in self.predictions.iter().zip(hashes) {
            *hash = prediction.key(frame).and_then(|key| side.prefetch_bin(prediction.table, key)).unwrap_or(0);
        }
    }

    /// Prefetches the records of the next frames. Called once for each processed frame.
    #[inline]
    pub(super) fn advance(&mut self, dataplane: &Dataplane, side: &Side) {
        if self.announced > self.processed {
            if !self.predictions.is_empty() {
                self.prefetch_records(dataplane, side);
            }
            self.processed += 1;
        }
    }

    fn prefetch_records(&mut self, dataplane: &Dataplane, side: &Side) {
        self.records_prefetched = self.records_prefetched.max(self.processed);
        let until = self.announced.min(self.processed + RECORD_DISTANCE + 1);
        while self.records_prefetched < until {
            let hashes = &self.hashes[self.records_prefetched % RING_SIZE];
            for (prediction, hash) in self.predictions.iter().zip(hashes) {
                side.prefetch_record(dataplane, prediction.table, *hash);
            }
            self.records_prefetched += 1;
        }
    }
}

impl PredictedKey {
    /// The packed key, if the frame is long enough.
    #[inline]
    fn key(&self, frame: &[u8]) -> Option<[u64; 2]> {
        let mut key = 0u128;
        for span in &self.spans {
            let rest = frame.get(span.byte..)?;
            let bytes = match rest.first_chunk::<8>() {
                Some(bytes) => *bytes,
                None => {
                    let mut bytes = [0; 8];
                    bytes[..rest.len()].copy_from_slice(rest);
                    bytes
                }
            };
            let value = u64::from_be_bytes(bytes) >> span.shift & span.mask;
            key |= u128::from(value) << span.pos;
        }
        Some([key as u64, (key >> 64) as u64])
    }
}

/// The spans of a key; `None` if a part of it is not in headers.
fn spans_in_headers(program: &Program, parts: &[KeyPart]) -> Option<Vec<HeaderBits>> {
    let mut spans = Vec::new();
    for part in parts {
        let (header, offset) = program.headers.iter().find_map(|header| Some((header, offset_in(header, part)?)))?;

        // The field is divided from its lowest bits on, which are its last in the header.
        let mut lower_bits = 0;
        while lower_bits < part.width {
            let width = MAX_SPAN_BITS.min(part.width - lower_bits);
            let mask = (part.mask >> lower_bits) as u64 & (u64::MAX >> (64 - width));
            let bit = offset + part.width - lower_bits - width;
            spans.push(HeaderBits { origin: header.origin, bit, width, mask, pos: part.pos + lower_bits });
            lower_bits += width;
        }
    }
    Some(spans)
}

/// The bit offset of a key field in a header; `None` unless the header has it at a fixed offset.
fn offset_in(header: &Header, part: &KeyPart) -> Option<u32> {
    if header.metadata {
        return None;
    }
    let before_varbit = header.varbit.map_or(header.fields.len(), |varbit| varbit.fields_before);
    let mut fields = header.fields.get(..before_varbit)?.iter();
    let field = fields.find(|field| field.slot == part.slot && field.width == part.width)?;
    Some(field.bit_offset)
}

#[cfg(test)]
mod tests {
    use super::super::{Batch, Worker};
    use super::*;
    use crate::entry::{ActionCall, EntrySpec, MatchValue};
    use crate::tables::Clock;
    use std::sync::Arc;

    struct Still;

    impl Clock for Still {
        fn now_us(&self) -> u64 {
            0
        }
    }

    /// Enough entries to exceed the processor's cache.
    const ENTRIES: u32 = 40_000;

    /// Two large tables: one with a key field of 32 bits, one with fields of 32 and 16 bits.
    fn large() -> Dataplane {
        let json = include_bytes!("../../../tests/programs/match_kinds.json");
        let mut json: serde_json::Value = serde_json::from_slice(json).unwrap();
        for table in
            json["pipelines"].as_array_mut().unwrap().iter_mut().flat_map(|p| p["tables"].as_array_mut().unwrap())
        {
            table["max_size"] = 65_536.into();
        }
        let program = Program::compile(&serde_json::to_vec(&json).unwrap()).unwrap();
        let dataplane = Dataplane::new(program, Arc::new(Still));
        for (name, fields) in [("IngressPipe.exact_one", 1), ("IngressPipe.exact_two", 2)] {
            let table = dataplane.program().table_by_name(name).unwrap();
            let action = dataplane.program().tables()[table.0].actions[0];
            dataplane
                .write(|txn| {
                    (0..ENTRIES).try_for_each(|n| {
                        let key = [MatchValue::Exact(u128::from(n * 7)), MatchValue::Exact(u128::from(n as u16))];
                        let action = ActionCall { action, args: vec![u128::from(n % 251)] };
                        txn.insert(table, &EntrySpec { key: key[..fields].to_vec(), priority: 0, action })
                    })
                })
                .unwrap();
        }
        dataplane
    }

    fn frame(which: u8, n: u32) -> Vec<u8> {
        let mut frame = vec![which, 0];
        frame.extend_from_slice(&(n * 7).to_be_bytes());
        frame.extend_from_slice(&[0, 0]);
        frame.extend_from_slice(&(n as u16).to_be_bytes());
        frame
    }

    /// The predicted entry of a frame in each table.
    fn guessed(batch: &Batch<'_, '_>, frame: &[u8]) -> Vec<Option<u32>> {
        let guesses = &batch.worker.prefetcher.predictions;
        let entry = |g: &PredictedKey| batch.side.first_with_hash(g.table, g.key(frame)?);
        guesses.iter().map(entry).collect()
    }

    #[test]
    fn keys_are_prefetched_at_their_position_in_the_first_frame() {
        let dataplane = large();
        let mut worker = Worker::new(&dataplane);
        for which in [1, 2] {
            let frame = |n| frame(which, n);
            let mut batch = worker.batch(&dataplane);
            batch.prefetch(&frame(5));
            batch.prefetch(&frame(6));
            let known = guessed(&batch, &frame(5));
            assert_eq!(known.len(), usize::from(which > 1), "before the first packet, what the last batch has shown");
            batch.process(1, &frame(5), 0, &mut |_, _| {});
            for n in [0, 1, 77, ENTRIES - 1] {
                let found = guessed(&batch, &frame(n));
                // There is no prediction for the table that the packet was not looked up in.
                assert!(matches!(found[..], [Some(_)]), "{n}: {found:?}");
            }
            assert_eq!(guessed(&batch, &frame(ENTRIES)), [None]);
            let mut other = frame(9);
            other[9] ^= 1;
            assert_eq!(guessed(&batch, &other)[0].is_some(), which == 1, "only the second table looks there");
            assert_eq!(guessed(&batch, &[which]), [None], "a frame that ends too soon");
        }
        let mut worker = Worker::new(&dataplane);
        let mut batch = worker.batch(&dataplane);
        batch.prefetch(&frame(1, 5));
        batch.process(1, &frame(1, 5), 0, &mut |_, _| {});
        assert_eq!(guessed(&batch, &frame(1, 5)), [], "there is nothing to learn for");
    }

    /// Frames that are prefetched correctly, wrongly, beyond the capacity, and not at all.
    #[test]
    fn prefetching_does_not_change_results() {
        let dataplane = large();
        let frames: Vec<_> = (0..400u32).map(|n| frame((n % 4) as u8, n * 317 % (ENTRIES + 9000))).collect();
        let (mut plain, mut looking) = (Worker::new(&dataplane), Worker::new(&dataplane));
        for (number, chunk) in frames.chunks(25).enumerate() {
            let mut batch = looking.batch(&dataplane);
            chunk.iter().take(number * 3).for_each(|f| batch.prefetch(&f[..f.len().min(number)]));
            for (n, frame) in chunk.iter().enumerate() {
                if number % 3 != 0 {
                    chunk.iter().skip(n + PREFETCH_DISTANCE).take(number % 4).for_each(|f| batch.prefetch(f));
                }
                let (mut expected, mut out) = (Vec::new(), Vec::new());
                plain.process(&dataplane, 1, frame, 0, &mut |port, f| expected.push((port, f.to_vec())));
                batch.process(1, frame, 0, &mut |port, f| out.push((port, f.to_vec())));
                assert_eq!(out, expected);
            }
            // There are predictions if the first frame of the chunk is looked up in a large table.
            let looking = !batch.worker.prefetcher.predictions.is_empty();
            assert_eq!(looking, number > 0 && matches!(chunk[0][0], 1 | 2), "chunk {number}");
        }
        assert_eq!(looking.stats(), plain.stats());
    }
}
