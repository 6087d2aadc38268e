//! Strict priority on a port's line. Frames that leave no faster than the line carries them wait here, in the order of
//! their priorities, and not in the kernel, the card or a modem.
//!
//! Each worker has its own queues, and all share the time at which the line is free. A higher priority may run further
//! ahead of that time, so it also precedes the lower ones of other workers. Frames pass a free line without a copy.
//! Within its [reserve](super::reserves), a queue ranks above all priorities.
//!
//! Times are nanoseconds since the switch started.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use dmux_kernel::bpf::shared::Words;
use dmux_p4rt::port_shaping::{INTERFACE_SPEED, PortShaping};
use parking_lot::Mutex;

use super::reserves::Reserves;
use crate::pipeline::MAX_PRIORITIES;
use crate::pipeline::internal::kernel::port::{self, FRAME_OVERHEAD, LEAD, MIN_FRAME};

/// What each higher priority adds to [`LEAD`].
const LEAD_PER_PRIORITY: u64 = 250_000;
/// The rank of a frame within its queue's reserve.
const RESERVED: usize = MAX_PRIORITIES as usize;
const FULL_FRAME: usize = 1514;
/// How much of the line's idle time a late worker makes up for: no more than the queue behind the port surely holds.
const CATCH_UP: u64 = 8_000_000;
const CATCH_UP_BYTES: usize = 64 << 10;
/// Lengths at which the queues begin to drop, in ms at the line's rate; at twice as much they drop all. Those with
/// priority hold the bursts that meters allow.
const BEST_EFFORT_MS: u64 = 20;
const PRIORITY_MS: u64 = 100;
const MIN_QUEUE_BYTES: u64 = 32 << 10;
const MAX_QUEUE_BYTES: u64 = 16 << 20;
/// 2^16 divided by the golden ratio. Its multiples spread evenly, also if only every nth is taken.
const DICE_STEP: u16 = 40_503;

/// The speed of a port's interface.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Speed {
    /// No cable: a veth pair, a TAP interface or a socket.
    #[default]
    Unlimited,
    Unknown,
    BitsPerSecond(u64),
}

#[derive(Debug, Default)]
struct Settings {
    requested: u64,
    /// Percentages of the rate, by queue.
    reserves: BTreeMap<u32, u32>,
    /// The part of the rate that is left to the kernel, whose frames do not pass the shaper.
    idle_percent: u32,
    speed: Speed,
    /// The rate of the port's egress queues, which replace the shaper.
    egress_link: Option<u64>,
    interface_drops: Option<u32>,
    last_overflow: Option<Instant>,
}

impl Settings {
    /// The rate of the line in bit/s; 0 if it is not shaped.
    fn line_rate(&self) -> u64 {
        if self.egress_link.is_some() {
            return 0;
        }
        match self.speed {
            Speed::BitsPerSecond(speed) => self.requested.min(speed),
            Speed::Unlimited | Speed::Unknown if self.requested == INTERFACE_SPEED => 0,
            Speed::Unlimited | Speed::Unknown => self.requested,
        }
    }
}

/// The line behind a port.
#[derive(Debug)]
pub(crate) struct Line {
    /// The words of [`port`] from `first` on, which the kernel path may share.
    words: Arc<Words>,
    first: usize,
    reserves: Reserves,
    settings: Mutex<Settings>,
}

impl Default for Line {
    fn default() -> Self {
        Self::among(Arc::new(Words::new(port::WORDS)), 0)
    }
}

impl Line {
    pub(crate) fn among(words: Arc<Words>, number: u16) -> Self {
        Self {
            words,
            first: usize::from(number) * port::WORDS,
            reserves: Reserves::default(),
            settings: Mutex::default(),
        }
    }

    #[inline]
    fn word(&self, number: usize) -> &AtomicU64 {
        &self.words[self.first + number]
    }

    /// Takes the settings of a controller, which have passed [`PortShaping::check`].
    pub(crate) fn request(&self, shaping: PortShaping) {
        self.change(|settings| {
            if settings.reserves != shaping.reserves {
                self.reserves.set(&shaping.reserves);
            }
            settings.requested = shaping.rate;
            settings.reserves = shaping.reserves;
            settings.idle_percent = shaping.idle_percent;
        });
    }

    pub(crate) fn set_speed(&self, speed: Speed) {
        self.change(|settings| settings.speed = speed);
    }

    pub(crate) fn set_egress_link(&self, rate: Option<u64>) {
        self.change(|settings| settings.egress_link = rate);
    }

    fn change(&self, change: impl FnOnce(&mut Settings)) {
        let mut settings = self.settings.lock();
        change(&mut settings);

        let line_rate = settings.line_rate();
        let rate = line_rate - line_rate / 100 * u64::from(settings.idle_percent);
        if self.word(port::RATE).swap(rate, Relaxed) != rate {
            self.word(port::FREE_AT).store(0, Relaxed);
            self.reserves.set(&settings.reserves);
            settings.interface_drops = None;
            settings.last_overflow = None;
        }
    }

    pub(crate) fn is_requested(&self) -> bool {
        self.settings.lock().requested != 0
    }

    /// Takes the number of frames that the interface's queue has dropped so far.
    pub(crate) fn count_interface_drops(&self, drops: Option<u32>) {
        let mut settings = self.settings.lock();
        if settings.interface_drops.zip(drops).is_some_and(|(before, now)| now > before) {
            settings.last_overflow = Some(Instant::now());
        }
        settings.interface_drops = drops;
    }

    pub(crate) fn state(&self) -> PortShaping {
        let settings = self.settings.lock();
        let mut state = PortShaping::default();
        state.rate = settings.requested;
        state.effective_rate = settings.egress_link.unwrap_or(settings.line_rate());
        state.speed = match (settings.egress_link, settings.speed) {
            (Some(speed), _) | (None, Speed::BitsPerSecond(speed)) => speed,
            (None, Speed::Unlimited | Speed::Unknown) => 0,
        };
        state.reserves = settings.reserves.clone();
        state.idle_percent = settings.idle_percent;
        state.lacks_speed = settings.speed == Speed::Unknown;
        state.last_overflow_ms = settings.last_overflow.map(|at| at.elapsed().as_millis() as u64);
        state
    }

    fn duration(&self, length: usize) -> u64 {
        let bits = 8 * (length.max(MIN_FRAME) + FRAME_OVERHEAD) as u64;
        (bits * 1_000_000_000).checked_div(self.word(port::RATE).load(Relaxed)).unwrap_or(0)
    }

    /// Takes the line for some time, if it is free for this rank. The time may begin up to `catch_up` ago.
    fn take(&self, now: u64, rank: usize, duration: u64, catch_up: u64) -> bool {
        let earliest = now.saturating_sub(catch_up);
        let latest = now + lead(rank);
        let taken = |free_at: u64| if free_at <= latest { Some(free_at.max(earliest) + duration) } else { None };
        self.word(port::FREE_AT).try_update(Relaxed, Relaxed, taken).is_ok()
    }
}

/// A rank is a priority, or [`RESERVED`].
fn lead(rank: usize) -> u64 {
    LEAD + LEAD_PER_PRIORITY * rank as u64
}

#[derive(Default)]
struct Queue {
    frames: VecDeque<Vec<u8>>,
    bytes: u64,
    dice: u16,
}

/// One worker's queues in front of a line.
pub(crate) struct Shaper {
    line: Arc<Line>,
    queues: [Queue; MAX_PRIORITIES as usize],
    /// The highest priority with a frame.
    highest: Option<usize>,
    /// Whether this shaper is counted in [`port::WAITING`].
    is_waiting: bool,
}

impl Shaper {
    pub(crate) fn new(line: Arc<Line>) -> Self {
        Self { line, queues: Default::default(), highest: None, is_waiting: false }
    }

    /// Whether a number of frames of this length may leave at once. If so, they count as sent.
    #[inline]
    pub(crate) fn passes(&self, now: u64, priority: u8, frames: usize, length: usize) -> bool {
        let priority = queue_of(priority);
        if self.highest.is_some_and(|waiting| waiting >= priority) {
            return false;
        }
        if self.line.word(port::RATE).load(Relaxed) == 0 {
            return true;
        }
        // A frame of a lower queue precedes this one while it is within its reserve.
        if self.highest.is_some() && self.within_reserve(now).is_some() {
            return false;
        }

        let duration = frames as u64 * self.line.duration(length);
        (frames == 1 || duration <= LEAD) && self.line.take(now, priority, duration, self.catch_up())
    }

    /// Queues a frame that may not leave at once. False if its queue is full.
    pub(crate) fn push(&mut self, priority: u8, frame: &[u8]) -> bool {
        let priority = queue_of(priority);
        let ms = if priority == 0 { BEST_EFFORT_MS } else { PRIORITY_MS };
        let limit = (self.line.word(port::RATE).load(Relaxed) / 8_000 * ms).clamp(MIN_QUEUE_BYTES, MAX_QUEUE_BYTES);
        let queue = &mut self.queues[priority];
        // A fixed limit would let one sender lock the others out (RFC 2309, section 2).
        queue.dice = queue.dice.wrapping_add(DICE_STEP);
        if queue.bytes >= limit + ((limit * u64::from(queue.dice)) >> u16::BITS) {
            return false;
        }

        queue.bytes += frame.len().max(MIN_FRAME) as u64;
        queue.frames.push_back(frame.to_vec());
        self.highest = self.highest.max(Some(priority));
        true
    }

    /// The next frame that may leave.
    pub(crate) fn pop(&mut self, now: u64) -> Option<Vec<u8>> {
        let highest = self.highest?;
        let (priority, rank) = match self.within_reserve(now) {
            Some(priority) => (priority, RESERVED),
            None => (highest, highest),
        };

        let catch_up = self.catch_up();
        let queue = &mut self.queues[priority];
        let duration = self.line.duration(queue.frames.front()?.len());
        if !self.line.take(now, rank, duration, catch_up) {
            return None;
        }
        if rank == RESERVED {
            self.line.reserves.spend(priority, now, duration);
        }

        let frame = queue.frames.pop_front()?;
        queue.bytes -= frame.len().max(MIN_FRAME) as u64;
        self.highest = self.queues.iter().rposition(|queue| !queue.frames.is_empty());
        Some(frame)
    }

    /// The queues that have frames and a reserve, the highest first, each with the time from which it may use that.
    fn waiting_for_reserves(&self) -> impl Iterator<Item = (usize, u64)> {
        let full_frame = self.line.duration(FULL_FRAME);
        let waiting = self.queues.iter().enumerate().rev().filter(|(_, queue)| !queue.frames.is_empty());
        waiting.filter_map(move |(priority, _)| Some((priority, self.line.reserves.usable_from(priority, full_frame)?)))
    }

    /// The highest queue whose next frame is within its reserve.
    fn within_reserve(&self, now: u64) -> Option<usize> {
        self.waiting_for_reserves().find(|(_, from)| *from <= now).map(|(priority, _)| priority)
    }

    /// Tells the kernel path whether frames wait here, after all others have been sent.
    pub(crate) fn publish(&mut self) {
        match (std::mem::replace(&mut self.is_waiting, self.highest.is_some()), self.is_waiting) {
            (false, true) => _ = self.line.word(port::WAITING).fetch_add(1, Relaxed),
            (true, false) => _ = self.line.word(port::WAITING).fetch_sub(1, Relaxed),
            _ => {}
        }
    }

    /// A line that is idle while frames wait shows that the worker is late.
    fn catch_up(&self) -> u64 {
        self.highest.map_or(0, |_| CATCH_UP.min(self.line.duration(CATCH_UP_BYTES)))
    }

    /// The time of the next [`pop`](Self::pop).
    pub(crate) fn next_deadline(&self) -> Option<u64> {
        let highest = self.highest?;
        let free_at = self.line.word(port::FREE_AT).load(Relaxed);
        let by_priority = free_at.saturating_sub(lead(highest));
        let by_reserves = self.waiting_for_reserves().map(|(_, from)| from.max(free_at.saturating_sub(lead(RESERVED))));
        Some(by_reserves.fold(by_priority, u64::min))
    }
}

/// A class of service above the highest priority uses the highest queue.
fn queue_of(priority: u8) -> usize {
    priority.min(MAX_PRIORITIES - 1).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes 1 ms at 8 Mbit/s.
    const LENGTH: usize = 1000 - FRAME_OVERHEAD;
    const MS: u64 = 1_000_000;

    const METALINKS: u8 = 7;
    const VITAL: u8 = 6;
    const BEST_EFFORT: u8 = 0;

    fn at_rate(rate: u64) -> PortShaping {
        let mut shaping = PortShaping::default();
        shaping.rate = rate;
        shaping
    }

    fn line(rate: u64) -> Arc<Line> {
        let line = Arc::new(Line::default());
        line.request(at_rate(rate));
        line
    }

    /// A line for 1,000 frames a second, with reserves of 5 % and 10 %.
    fn line_with_reserves(idle_percent: u32) -> Arc<Line> {
        let mut shaping = at_rate(8_000_000);
        shaping.reserves = [(VITAL.into(), 5), (BEST_EFFORT.into(), 10)].into();
        shaping.idle_percent = idle_percent;
        let line = Arc::new(Line::default());
        line.request(shaping);
        line
    }

    /// Offers twice the line's rate in each of these priorities for ten seconds. Returns their percentages of the line.
    fn shares_of_floods<const N: usize>(line: &Arc<Line>, workers: usize, priorities: [u8; N]) -> [u32; N] {
        let mut shapers: Vec<_> = (0..workers).map(|_| Shaper::new(line.clone())).collect();
        let mut sent = [0; N];
        for now in (0..10_000 * MS).step_by(100_000) {
            for (flood, priority) in priorities.into_iter().enumerate().filter(|_| now % (MS / 2) == 0) {
                let shaper = &mut shapers[flood % workers];
                if shaper.passes(now, priority, 1, LENGTH) {
                    sent[flood] += 1;
                } else {
                    shaper.push(priority, &[flood as u8; LENGTH]);
                }
            }
            for shaper in shapers.iter_mut().filter(|shaper| shaper.next_deadline().is_some_and(|due| due <= now)) {
                sent[usize::from(shaper.pop(now).expect("a frame is due")[0])] += 1;
            }
        }
        sent.map(|frames| (frames + 50) / 100)
    }

    #[test]
    fn no_flood_takes_the_reserve_of_another_queue_or_more_than_its_own() {
        for workers in [1, 2, 3] {
            let shares = shares_of_floods(&line_with_reserves(0), workers, [METALINKS, VITAL, BEST_EFFORT]);
            assert_eq!(shares, [85, 5, 10], "{workers} workers");
        }
    }

    #[test]
    fn an_unused_reserve_goes_to_the_highest_priority() {
        assert_eq!(shares_of_floods(&line_with_reserves(0), 1, [METALINKS]), [100]);
        assert_eq!(shares_of_floods(&line_with_reserves(0), 1, [VITAL, BEST_EFFORT]), [90, 10]);
    }

    #[test]
    fn the_idle_part_of_a_line_stays_free() {
        let line = line_with_reserves(2);
        assert_eq!(shares_of_floods(&line, 1, [METALINKS]), [98]);
        assert_eq!(line.state().effective_rate, 8_000_000);
    }

    #[test]
    fn a_frame_within_its_reserve_overtakes_higher_priorities() {
        let mut shaper = Shaper::new(line_with_reserves(0));
        assert!(shaper.push(VITAL, b"keepalive"));
        assert!(!shaper.passes(0, METALINKS, 1, LENGTH));
        assert!(shaper.push(METALINKS, &[0; LENGTH]));
        assert_eq!(shaper.pop(0), Some(b"keepalive".to_vec()));
    }

    #[test]
    fn a_line_reports_its_speed_before_it_is_shaped() {
        let line = line(0);
        line.set_speed(Speed::BitsPerSecond(100));
        assert_eq!((line.state().speed, line.state().effective_rate), (100, 0));
    }

    #[test]
    fn a_priority_keeps_its_rate_beside_a_flood_of_the_same_or_another_worker() {
        for worker in [0, 1] {
            let line = line(8_000_000);
            let mut shapers = [Shaper::new(line.clone()), Shaper::new(line)];
            let mut sent = [0; 8];
            for now in (0..1000 * MS).step_by(50_000) {
                let mut offers = vec![(0, 0)];
                if now % (MS * 5 / 4) == 0 && now < 990 * MS {
                    offers.push((worker, 7));
                }
                for (worker, priority) in offers {
                    if shapers[worker].passes(now, priority, 1, LENGTH) {
                        sent[usize::from(priority)] += 1;
                    } else {
                        assert!(shapers[worker].push(priority, &[priority; LENGTH]) || priority == 0);
                    }
                }
                for frame in shapers.iter_mut().filter_map(|shaper| shaper.pop(now)) {
                    sent[usize::from(frame[0])] += 1;
                }
            }
            assert_eq!((sent[7], sent[0]), (792, 210));
        }
    }

    #[test]
    fn a_late_worker_makes_up_for_a_short_time_only() {
        let mut shaper = Shaper::new(line(8_000_000));
        assert!((0..30).all(|_| shaper.push(0, &[0; LENGTH])));
        let sent = [0, 6, 1000].map(|ms| std::iter::from_fn(|| shaper.pop(ms * MS)).count());
        assert_eq!(sent, [3, 6, 11]);
    }

    #[test]
    fn senders_in_step_share_a_full_queue() {
        let mut shaper = Shaper::new(line(8_000_000));
        let mut queued = [0; 2];
        for ms in 0..2000 {
            for count in &mut queued {
                *count += u32::from(shaper.push(0, &[0; LENGTH]));
            }
            shaper.pop(ms * MS);
        }
        assert!(queued.iter().all(|count| (900..1150).contains(count)), "{queued:?}");
    }

    #[test]
    fn queued_frames_leave_first_when_shaping_ends() {
        let line = line(1);
        let mut shaper = Shaper::new(line.clone());
        assert!(!shaper.passes(0, 0, 2, LENGTH), "a long train is split");
        assert!(shaper.passes(0, 0, 1, LENGTH) && shaper.push(0, b"waits"));
        assert_eq!(shaper.pop(MS), None);

        line.request(at_rate(0));
        assert!(!shaper.passes(MS, 0, 1, LENGTH));
        assert_eq!(shaper.pop(MS), Some(b"waits".to_vec()));
        assert!(shaper.passes(MS, 0, 64, LENGTH) && shaper.next_deadline().is_none());
    }

    #[test]
    fn the_rate_is_at_most_the_speed_of_the_interface() {
        for (requested, speed, rate) in [
            (0, Speed::BitsPerSecond(100), 0),
            (50, Speed::BitsPerSecond(100), 50),
            (INTERFACE_SPEED, Speed::BitsPerSecond(100), 100),
            (INTERFACE_SPEED, Speed::Unknown, 0),
            (50, Speed::Unlimited, 50),
        ] {
            let line = line(requested);
            line.set_speed(speed);
            assert_eq!(line.state().effective_rate, rate);
        }
    }
}
