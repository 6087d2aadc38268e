//! Counters, meters and registers: the state that packets change. All workers and the control plane share it, so
//! counters and registers are atomics, and each meter has a lock.
//!
//! Each of them is an array, whose elements are called *cells*. A meter gives each packet a colour, by token buckets:
//! green within the committed rate, yellow within the peak rate or the excess burst, and red beyond. It is
//! *colour-blind*: it ignores any colour that the packet had before.

use std::sync::atomic::{AtomicU64, Ordering};

use dmux_kernel::bpf::shared::Words;
use num_bigint::BigUint;
use parking_lot::{Mutex, MutexGuard};

use crate::entry::{ColourCounts, CounterValue, MeterConfig};
use crate::info::MeterUnit;

/// A counter cell. Machine code adds to its fields directly.
#[derive(Debug, Default)]
pub(crate) struct Counter {
    pub(crate) packets: AtomicU64,
    pub(crate) bytes: AtomicU64,
}

impl Counter {
    /// Counts one packet.
    #[inline]
    pub(crate) fn count(&self, bytes: u64) {
        self.count_many(1, bytes);
    }

    /// Counts packets of `bytes` each.
    #[inline]
    pub(crate) fn count_many(&self, packets: u64, bytes: u64) {
        self.packets.fetch_add(packets, Ordering::Relaxed);
        self.bytes.fetch_add(packets * bytes, Ordering::Relaxed);
    }

    /// The counts so far.
    pub(crate) fn read(&self) -> CounterValue {
        CounterValue { packets: self.packets.load(Ordering::Relaxed), bytes: self.bytes.load(Ordering::Relaxed) }
    }

    /// Replaces the counts.
    pub(crate) fn write(&self, value: CounterValue) {
        self.packets.store(value.packets, Ordering::Relaxed);
        self.bytes.store(value.bytes, Ordering::Relaxed);
    }
}

/// Meter colours, best first.
pub(crate) const GREEN: u64 = 0;
const YELLOW: u64 = 1;
const RED: u64 = 2;

/// A token source with BMv2's arithmetic: tokens are computed from time 0, so that rounding errors do not accumulate.
#[derive(Debug, Clone, Copy)]
struct TokenSource {
    per_second: u64,
    /// Tokens produced from time 0 to the last packet.
    produced: u64,
}

impl TokenSource {
    fn new(per_second: u64) -> Self {
        Self { per_second, produced: 0 }
    }

    /// Tokens produced since the last call.
    fn new_tokens(&mut self, now_us: u64) -> u64 {
        let produced = match now_us.checked_mul(self.per_second) {
            Some(n) => n / 1_000_000,
            None => (u128::from(now_us) * u128::from(self.per_second) / 1_000_000).min(u128::from(u64::MAX)) as u64,
        };
        // Workers have separate batch times, so time may go back slightly.
        let new = produced.saturating_sub(self.produced);
        self.produced = self.produced.max(produced);
        new
    }
}

/// A token bucket, initially full.
#[derive(Debug, Clone, Copy)]
struct TokenBucket {
    burst: u64,
    tokens: u64,
}

impl TokenBucket {
    fn new(burst: u64) -> Self {
        Self { burst, tokens: burst }
    }

    /// Adds tokens; returns the surplus.
    fn fill(&mut self, new: u64) -> u64 {
        let taken = new.min(self.burst - self.tokens);
        self.tokens += taken;
        new - taken
    }

    /// Removes `cost` tokens if the bucket has enough.
    fn take(&mut self, cost: u64) -> bool {
        let enough = self.tokens >= cost;
        if enough {
            self.tokens -= cost;
        }
        enough
    }
}

/// A bucket with a source of its own.
#[derive(Debug, Clone, Copy)]
struct RateLimit {
    source: TokenSource,
    bucket: TokenBucket,
}

impl RateLimit {
    fn new(per_second: u64, burst: u64) -> Self {
        Self { source: TokenSource::new(per_second), bucket: TokenBucket::new(burst) }
    }

    /// Adds the tokens up to now, and removes `cost` tokens if the bucket then has enough.
    #[inline]
    fn take(&mut self, now_us: u64, cost: u64) -> bool {
        self.bucket.fill(self.source.new_tokens(now_us));
        self.bucket.take(cost)
    }
}

/// The token buckets of a meter.
#[derive(Debug, Clone, Copy)]
enum Marker {
    /// RFC 2698, as in BMv2: a red packet takes no tokens from the committed bucket.
    TwoRates { peak: RateLimit, committed: RateLimit },
    /// RFC 2697: the surplus of the committed bucket goes into the excess bucket.
    OneRate { source: TokenSource, committed: TokenBucket, excess: TokenBucket },
}

impl Marker {
    fn new(config: MeterConfig) -> Self {
        match config {
            MeterConfig::TwoRates { cir, cburst, pir, pburst } => {
                Self::TwoRates { peak: RateLimit::new(pir, pburst), committed: RateLimit::new(cir, cburst) }
            }
            MeterConfig::OneRate { cir, cburst, eburst } => Self::OneRate {
                source: TokenSource::new(cir),
                committed: TokenBucket::new(cburst),
                excess: TokenBucket::new(eburst),
            },
        }
    }

    /// Takes tokens for a packet if there are enough, and returns its colour.
    fn mark(&mut self, now_us: u64, cost: u64) -> u64 {
        match self {
            Self::TwoRates { peak, committed } => {
                if !peak.take(now_us, cost) {
                    RED
                } else if committed.take(now_us, cost) {
                    GREEN
                } else {
                    YELLOW
                }
            }
            Self::OneRate { source, committed, excess } => {
                let surplus = committed.fill(source.new_tokens(now_us));
                excess.fill(surplus);

                if committed.take(cost) {
                    GREEN
                } else if excess.take(cost) {
                    YELLOW
                } else {
                    RED
                }
            }
        }
    }
}

/// The state of a meter cell.
#[derive(Debug, Default)]
struct MeterState {
    /// The configuration, and the buckets that follow from it.
    rates: Option<(MeterConfig, Marker)>,
    /// Frames and bytes marked green, yellow, red.
    by_colour: [CounterValue; 3],
}

/// A colour-blind meter cell. Without a configuration, all packets are green.
///
/// Tokens accrue by time, independent of packet arrivals. So the traffic that conforms in a time T is at most the rate
/// times T plus the burst, to the byte. The burst must be at least what the rate produces between two clock readings (a
/// worker reads the clock once per batch of frames), because surplus tokens are lost.
#[derive(Debug, Default)]
pub(crate) struct Meter(Mutex<MeterState>);

impl Meter {
    fn cell(&self) -> MutexGuard<'_, MeterState> {
        self.0.lock()
    }

    /// Meters a frame of `bytes` bytes, and returns its colour.
    pub(crate) fn execute(&self, unit: MeterUnit, bytes: u64, now_us: u64) -> u64 {
        let mut cell = self.cell();
        let cost = match unit {
            MeterUnit::Bytes => bytes,
            MeterUnit::Packets => 1,
        };
        let colour = cell.rates.as_mut().map_or(GREEN, |(_, marker)| marker.mark(now_us, cost));

        let counts = &mut cell.by_colour[colour as usize];
        counts.packets = counts.packets.wrapping_add(1);
        counts.bytes = counts.bytes.wrapping_add(bytes);
        colour
    }

    /// The configuration, if one is set.
    pub(crate) fn config(&self) -> Option<MeterConfig> {
        self.cell().rates.map(|(config, _)| config)
    }

    /// Sets the rates, with full buckets. The colour counts stay.
    pub(crate) fn configure(&self, config: Option<MeterConfig>) {
        self.cell().rates = config.map(|config| (config, Marker::new(config)));
    }

    /// Counts by colour.
    pub(crate) fn colour_counts(&self) -> ColourCounts {
        let [green, yellow, red] = self.cell().by_colour;
        ColourCounts { green, yellow, red }
    }

    /// Sets the counts by colour.
    pub(crate) fn set_colour_counts(&self, counts: ColourCounts) {
        self.cell().by_colour = [counts.green, counts.yellow, counts.red];
    }

    /// Removes configuration, tokens and counts.
    pub(crate) fn reset(&self) {
        *self.cell() = MeterState::default();
    }
}

/// A register array. A cell of more than 64 bits has several words, and a lock protects it.
#[derive(Debug)]
pub(crate) struct Register {
    width: u32,
    /// The words of all cells, low word first. They can be shared with eBPF programs, which then read them in place.
    cells: Words,
    lock: Mutex<()>,
}

impl Register {
    /// A register of `size` cells of `width` bits, all 0.
    pub(crate) fn new(size: usize, width: u32) -> Self {
        let cells = Words::new(size * width.div_ceil(64) as usize);
        Self { width, cells, lock: Mutex::new(()) }
    }

    /// Width of a cell in bits.
    pub(crate) fn width(&self) -> u32 {
        self.width
    }

    /// A cell of a register of at most 64 bits.
    #[inline]
    pub(crate) fn get(&self, index: usize) -> Option<&AtomicU64> {
        self.cells.get(index)
    }

    /// The address of the first cell. It stays valid if the register is moved.
    pub(crate) fn address(&self) -> usize {
        self.cells.as_ptr().expose_provenance()
    }

    /// The cells as an eBPF map, for the kernel's forwarding of busy flows. The caller has locked the registers.
    pub(crate) fn share(&self) -> std::io::Result<std::os::fd::RawFd> {
        self.cells.share(1)
    }

    /// Sets all cells to 0.
    pub(crate) fn clear(&self) {
        // Cells that are 0 are not written, because they may have no memory yet.
        for word in self.cells.iter() {
            if word.load(Ordering::Relaxed) != 0 {
                word.store(0, Ordering::Relaxed);
            }
        }
    }

    /// The words of a cell, if there is such a cell.
    fn words(&self, index: usize) -> Option<&[AtomicU64]> {
        let cell_words = self.width.div_ceil(64) as usize;
        let at = index.checked_mul(cell_words)?;
        self.cells.get(at..at + cell_words)
    }

    /// The value of a cell, if there is such a cell.
    pub(crate) fn read(&self, index: usize) -> Option<BigUint> {
        let words = self.words(index)?;
        if let [word] = words {
            return Some(word.load(Ordering::Relaxed).into());
        }
        let _one_at_a_time = self.lock.lock();
        let bytes: Vec<u8> = words.iter().flat_map(|word| word.load(Ordering::Relaxed).to_le_bytes()).collect();
        Some(BigUint::from_bytes_le(&bytes))
    }

    /// The words of all cells.
    pub(crate) fn all_words(&self) -> &[AtomicU64] {
        &self.cells
    }

    /// The cells, unless they have more than 64 bits.
    pub(crate) fn narrow_cells(&self) -> Option<&[AtomicU64]> {
        (self.width <= 64).then_some(&self.cells)
    }

    /// Sets a cell, truncating the value to its width. False if there is no such cell.
    pub(crate) fn write(&self, index: usize, value: &BigUint) -> bool {
        let Some(words) = self.words(index) else { return false };
        let truncated = value % (BigUint::from(1u8) << self.width);

        let mut digits = truncated.iter_u64_digits();
        let _one_at_a_time = self.lock.lock();
        for word in words {
            word.store(digits.next().unwrap_or(0), Ordering::Relaxed);
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_meter_without_configuration_is_green() {
        assert_eq!(Meter::default().execute(MeterUnit::Bytes, u64::MAX, 0), GREEN);
    }

    #[test]
    fn bursts_then_rates_decide_the_colour() {
        let m = Meter::default();
        m.configure(Some(MeterConfig::TwoRates { cir: 1, cburst: 2, pir: 10, pburst: 4 }));
        let colours: Vec<u64> = (0..6).map(|_| m.execute(MeterUnit::Packets, 60, 0)).collect();
        assert_eq!(colours, [GREEN, GREEN, YELLOW, YELLOW, RED, RED]);
        // After 100 ms the peak bucket has one token, the committed one none.
        assert_eq!(m.execute(MeterUnit::Packets, 60, 100_000), YELLOW);
        assert_eq!(m.execute(MeterUnit::Packets, 60, 100_000), RED);
        // A second later the committed bucket has one, too.
        assert_eq!(m.execute(MeterUnit::Packets, 60, 1_100_000), GREEN);
        assert_eq!(m.execute(MeterUnit::Packets, 60, 1_100_000), YELLOW);
    }

    #[test]
    fn conforming_traffic_equals_the_rate_for_any_packet_size() {
        let m = Meter::default();
        m.configure(Some(MeterConfig::TwoRates { cir: 125_000, cburst: 3000, pir: 125_000, pburst: 3000 }));
        let (mut passed, mut now) = (0, 0);
        for i in 0..100_000u64 {
            let len = 60 + i * 7919 % 1400;
            now += 100;
            if m.execute(MeterUnit::Bytes, len, now) == GREEN {
                passed += len;
            }
        }
        let fair = 125_000 * 10;
        assert!(passed <= fair + 3000 && passed + 1500 >= fair, "{passed} of {fair}");
    }

    /// RFC 2697: green while the committed burst lasts, then yellow while the excess burst does. Tokens fill the
    /// committed burst first.
    #[test]
    fn one_rate_fills_the_committed_burst_and_then_the_excess() {
        let m = Meter::default();
        m.configure(Some(MeterConfig::OneRate { cir: 10, cburst: 2, eburst: 3 }));
        let colours = |n: u32, now| (0..n).map(|_| m.execute(MeterUnit::Packets, 60, now)).collect::<Vec<_>>();
        assert_eq!(colours(6, 0), [GREEN, GREEN, YELLOW, YELLOW, YELLOW, RED]);
        // One token per 100 ms, which goes into the committed burst until it is full.
        assert_eq!(colours(2, 100_000), [GREEN, RED]);
        assert_eq!(colours(3, 300_000), [GREEN, GREEN, RED]);
        // Four tokens: two fill the committed burst, two go into the excess burst.
        assert_eq!(colours(5, 700_000), [GREEN, GREEN, YELLOW, YELLOW, RED]);
        // Both buckets are full, and further tokens are lost.
        assert_eq!(colours(6, 60_000_000), [GREEN, GREEN, YELLOW, YELLOW, YELLOW, RED]);
        // A frame longer than the committed burst takes no tokens from it.
        m.configure(Some(MeterConfig::OneRate { cir: 8, cburst: 100, eburst: 200 }));
        let bytes: Vec<u64> = [150, 100, 60, 50].map(|n| m.execute(MeterUnit::Bytes, n, 61_000_000)).into();
        assert_eq!(bytes, [YELLOW, GREEN, RED, YELLOW]);
    }

    /// P4Runtime §9.4: a configuration for one rate and two colours has the same meaning in all three meter types.
    #[test]
    fn one_rate_and_two_colours_are_the_same_for_all_types() {
        let (one, two) = (Meter::default(), Meter::default());
        one.configure(Some(MeterConfig::OneRate { cir: 5000, cburst: 2000, eburst: 0 }));
        two.configure(Some(MeterConfig::TwoRates { cir: 5000, cburst: 2000, pir: 5000, pburst: 2000 }));
        let (mut now, mut seen) = (0, [0; 3]);
        for i in 0..10_000u64 {
            now += i * 7919 % 100_000;
            let len = 60 + i * 104_729 % 1400;
            let colour = one.execute(MeterUnit::Bytes, len, now);
            assert_eq!(two.execute(MeterUnit::Bytes, len, now), colour, "frame {i}");
            seen[colour as usize] += 1;
        }
        assert!(seen[0] > 100 && seen[2] > 100 && seen[1] == 0, "{seen:?}");
    }

    #[test]
    fn time_that_goes_back_gives_no_tokens() {
        let m = Meter::default();
        m.configure(Some(MeterConfig::TwoRates { cir: 1000, cburst: 1, pir: 1000, pburst: 1 }));
        assert_eq!(m.execute(MeterUnit::Packets, 1, 10_000_000), GREEN);
        assert_eq!(m.execute(MeterUnit::Packets, 1, 1), RED);
        assert_eq!(m.execute(MeterUnit::Packets, 1, 10_000_000), RED);
    }
}
