//! Text traces of single packets.
//!
//! The program's marks give the position. The effect of a step is found by comparing every named value with its value
//! at the previous mark.

use std::fmt::Write;

use super::deferred::QueueingMetadata;
use super::matched;
use super::{Batch, MAX_FRAME, RECIRCULATE, RunResult, TRACED, Verdict, Worker};
use crate::layout::Named;
use crate::marks::Mark;
use crate::program::Program;
use crate::program::instance;
use crate::queues::{DeferredPacket, Start};
use crate::tables::{Dataplane, Side};

/// Maximum length of a trace. The rest is omitted.
pub const MAX_TRACE_BYTES: usize = 256 << 10;
/// Maximum bytes of a frame that are printed.
const SHOWN_BYTES: usize = 128;

/// The trace of a packet.
#[derive(Debug, Default)]
pub(crate) struct Trace {
    /// Whether a packet is being traced.
    on: bool,
    text: String,
    /// Values at the previous mark.
    before: Vec<u64>,
    /// The entry that the current table lookup matches.
    entry: Option<String>,
}

/// Writes a line. Writing to a string cannot fail.
macro_rules! line {
    ($text:expr, $($arg:tt)*) => {
        let _ = writeln!($text, $($arg)*);
    };
}

impl Trace {
    /// Starts the trace of a packet.
    pub(super) fn begin(&mut self, ingress_port: u16, frame: &[u8]) {
        self.on = true;
        self.text.clear();
        self.before.clear();
        line!(self.text, "received at port {ingress_port}, {} bytes: {}", frame.len(), Bytes(frame));
    }

    /// Continues with a packet from an egress queue.
    fn resume(&mut self, what: &str, ingress_port: u16, frame: &[u8]) {
        self.on = true;
        self.text.clear();
        let bytes = frame.len();
        line!(self.text, "{what}; received at port {ingress_port}, {bytes} bytes: {}", Bytes(frame));
    }

    /// Adds a line.
    pub(super) fn line(&mut self, what: &str) {
        if self.on && self.text.len() <= MAX_TRACE_BYTES {
            line!(self.text, "  {what}");
        }
    }

    /// Ends the trace and returns its text.
    pub(super) fn end(&mut self) -> String {
        self.on = false;
        std::mem::take(&mut self.text)
    }

    /// Adds the text of a mark.
    pub(super) fn add_mark(&mut self, dp: &Dataplane, side: &Side, slots: &[u64], mark: &Mark) {
        if !self.on || self.text.len() > MAX_TRACE_BYTES {
            return;
        }
        let p = dp.program();
        self.changes(p, slots);
        match mark {
            Mark::Part(text) => {
                line!(self.text, "  {text}");
            }
            Mark::Step(text) => {
                line!(self.text, "    {text}");
            }
            Mark::Key { table, parts } => {
                line!(self.text, "  table {}: {}", p.tables[*table].name, List(parts, slots));
                // Looked up before the table is applied, because its action may change the key.
                self.entry = dp.matched(side, *table, slots).map(|e| matched::describe(p, &p.tables[*table], &e));
            }
            Mark::Way { hit, action, args, .. } => {
                let found = if *hit { "hit" } else { "miss" };
                if let Some(entry) = self.entry.take().filter(|_| *hit) {
                    line!(self.text, "    entry {entry}");
                }
                match action {
                    Some(action) => {
                        line!(self.text, "    {found}: {action}({})", List(args, slots));
                    }
                    None => {
                        line!(self.text, "    {found}: no action");
                    }
                }
            }
        }
        if self.text.len() > MAX_TRACE_BYTES {
            line!(self.text, "  … (truncated)");
        }
    }

    /// Adds the values that changed since the previous mark.
    fn changes(&mut self, p: &Program, slots: &[u64]) {
        // Most marks follow a branch, which changes nothing.
        if self.before == slots {
            return;
        }
        if self.before.len() == slots.len() {
            for named in &p.names {
                if !has_changed(&self.before, slots, named) {
                    continue;
                }
                let (old, new) = (value(&self.before, named), value(slots, named));
                if old == new {
                    continue;
                }
                match named.name.strip_suffix(".$valid$") {
                    Some(header) => {
                        let state = if new == "0x0" { "not valid any more" } else { "valid" };
                        line!(self.text, "      {header} is {state}");
                    }
                    None => {
                        line!(self.text, "      {} = {new} (was {old})", named.name);
                    }
                }
            }
        }
        self.before.clear();
        self.before.extend_from_slice(slots);
    }
}

impl Batch<'_, '_> {
    /// As [`process`](Self::process), and returns a trace of the packet. It is detailed if the program was compiled
    /// with [`Marking::Steps`](crate::Marking::Steps).
    pub fn process_traced(
        &mut self,
        ingress_port: u16,
        frame: &[u8],
        now_us: u64,
        out: &mut impl FnMut(u16, &[u8]),
    ) -> String {
        self.worker.trace.begin(ingress_port, frame);
        if frame.len() > MAX_FRAME {
            self.worker.trace.line("dropped: longer than a frame can be");
        }
        self.flags |= TRACED;
        let before = self.worker.work.cut_off;
        self.process(ingress_port, frame, now_us, out);
        self.flags &= !TRACED;
        if self.worker.work.cut_off != before {
            self.worker.trace.line("dropped: cloned or started again too often");
        }
        self.worker.trace.end()
    }

    /// Continues the trace of a packet from an egress queue.
    pub(super) fn trace_waited(&mut self, port: u16, later: &DeferredPacket, waited: &QueueingMetadata, now_us: u64) {
        let us = now_us.saturating_sub(waited.since_us);
        let what = format!("from queue {} of port {port}, after {us} us", waited.priority);
        self.worker.trace.resume(&what, later.ingress_port, &later.frame);
    }
}

impl Worker {
    /// Adds the result of a run.
    pub(super) fn trace_done(&mut self, done: &RunResult) {
        let frame = &self.out[done.sent.clone()];
        let (bytes, shown) = (frame.len(), Bytes(frame));
        let text = match done.verdict {
            Verdict::Sent if done.flags & RECIRCULATE != 0 => format!("recirculates, {bytes} bytes: {shown}"),
            Verdict::Sent if bytes > MAX_FRAME => "dropped: longer than a frame can be".to_owned(),
            Verdict::Sent => format!("sent to port {}, {bytes} bytes: {shown}", done.port),
            Verdict::Dropped => "dropped by the program".to_owned(),
            Verdict::NoGroup => "dropped: the multicast group has no replicas, or does not exist".to_owned(),
            Verdict::NoQueue => "dropped: no queue for its priority".to_owned(),
            Verdict::AssertFailed => "dropped: an assert or assume failed".to_owned(),
            // The trace continues with the deferred packets.
            Verdict::Deferred => return,
        };
        self.trace.line(&text);
    }

    /// Adds that the packet was queued, or dropped because the queue was full.
    pub(super) fn trace_queued(&mut self, port: u16, priority: u64, taken: bool) {
        let what = if taken { "waits in" } else { "dropped: no room in" };
        self.trace.line(&format!("{what} queue {priority} of port {port}"));
    }

    /// Adds that a deferred packet is resumed.
    pub(super) fn trace_resumed(&mut self, later: &DeferredPacket) {
        let text = match &later.start {
            Start::Again { instance, .. } if *instance == instance::RESUBMITTED => {
                "resubmitted: parsed again".to_owned()
            }
            Start::Again { .. } => "recirculated: parsed again".to_owned(),
            Start::Copy { .. } => "clone of the received frame: parsed again".to_owned(),
            Start::Egress { port, rid: None, .. } => format!("the packet itself continues to port {port}"),
            Start::Egress { port, rid: Some(rid), class, .. } => {
                let class = if *class == 0 { String::new() } else { format!(", class of service {class}") };
                format!("copy to port {port}, instance {rid}{class}")
            }
        };
        self.trace.line(&text);
        // The previous values are those of another packet.
        self.trace.before.clear();
        if let Start::Egress { slots, .. } = &later.start {
            self.trace.before.extend_from_slice(slots);
        }
    }
}

/// Runs for each name at each mark, so the usual value of one word avoids a call of `memcmp`.
#[inline]
fn has_changed(before: &[u64], slots: &[u64], named: &Named) -> bool {
    let slot = usize::from(named.slot);
    if named.width <= u64::BITS && slot < slots.len() {
        return before[slot] != slots[slot];
    }
    words(before, named) != words(slots, named)
}

/// The words of a value.
fn words<'a>(slots: &'a [u64], named: &Named) -> &'a [u64] {
    let from = usize::from(named.slot);
    slots.get(from..from + named.width.div_ceil(64).max(1) as usize).unwrap_or(&[])
}

/// A value in hexadecimal.
fn value(slots: &[u64], named: &Named) -> String {
    let mut text = String::new();
    for word in words(slots, named).iter().rev() {
        // Signed fields are stored sign-extended: print the field's own bits only.
        let own = if named.width < 64 { word & ((1 << named.width) - 1) } else { *word };
        if text.is_empty() {
            if own != 0 {
                let _ = write!(text, "0x{own:x}");
            }
        } else {
            let _ = write!(text, "{own:016x}");
        }
    }
    if text.is_empty() { "0x0".to_owned() } else { text }
}

/// Formats each value as `name=value`.
struct List<'a>(&'a [Named], &'a [u64]);

impl std::fmt::Display for List<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        for (n, named) in self.0.iter().enumerate() {
            let comma = if n > 0 { ", " } else { "" };
            write!(f, "{comma}{}={}", named.name, value(self.1, named))?;
        }
        Ok(())
    }
}

/// Formats the first bytes of a frame.
struct Bytes<'a>(&'a [u8]);

impl std::fmt::Display for Bytes<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        for byte in self.0.iter().take(SHOWN_BYTES) {
            write!(f, "{byte:02x}")?;
        }
        if self.0.len() > SHOWN_BYTES { f.write_str("…") } else { Ok(()) }
    }
}
