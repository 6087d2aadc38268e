//! Traces: the text that tells a user what the program did with one packet. [`Batch::process_traced`] returns it.
//!
//! A program that is compiled for tracing has marks: instructions that name its position, such as a parser state, a
//! table or an action. The interpreter reports each to [`Trace::add_mark`]. The effect of a statement is found by
//! comparing every named value in the packet's slots (the 64-bit words that hold its fields) with its value at the
//! previous mark.
//!
//! ```text
//!   received at port 1, 60 bytes: …
//!     table routes: dst=0xa000001
//!       entry dst=0xa000000/8 -> forward(port=0x2)
//!       hit: forward(port=0x2)
//!         standard_metadata.egress_spec = 0x2 (was 0x0)
//!     sent to port 2, 60 bytes: …
//! ```
//!
//! The packet's clones and replicas continue the same text. A packet that waits in an egress queue gets a second text
//! when it leaves the queue.

use std::fmt::Write;

use super::deferred::QueueingMetadata;
use super::matched;
use super::{Batch, MAX_FRAME, RECIRCULATE, RunResult, TRACED, Verdict, Worker};
use crate::layout::Named;
use crate::marks::Mark;
use crate::program::Program;
use crate::program::instance;
use crate::queues::{DeferredPacket, EgressStart, Start};
use crate::tables::{Dataplane, Side};

/// Maximum length of a trace. The rest is omitted.
pub const MAX_TRACE_BYTES: usize = 256 << 10;
/// Maximum bytes of a frame that are printed.
const SHOWN_BYTES: usize = 128;

/// The trace of a packet.
#[derive(Debug, Default)]
pub(crate) struct Trace {
    /// Whether a packet is being traced.
    is_active: bool,
    text: String,
    /// Values at the previous mark.
    previous_slots: Vec<u64>,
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
        self.is_active = true;
        self.text.clear();
        self.previous_slots.clear();
        line!(self.text, "received at port {ingress_port}, {} bytes: {}", frame.len(), Hex(frame));
    }

    /// Continues with a packet from an egress queue.
    fn resume(&mut self, what: &str, ingress_port: u16, frame: &[u8]) {
        self.is_active = true;
        self.text.clear();
        let bytes = frame.len();
        line!(self.text, "{what}; received at port {ingress_port}, {bytes} bytes: {}", Hex(frame));
    }

    /// Adds a line.
    pub(super) fn line(&mut self, what: &str) {
        if self.is_active && self.text.len() <= MAX_TRACE_BYTES {
            line!(self.text, "  {what}");
        }
    }

    /// Ends the trace and returns its text.
    pub(super) fn end(&mut self) -> String {
        self.is_active = false;
        std::mem::take(&mut self.text)
    }

    /// Adds the text of a mark.
    pub(super) fn add_mark(&mut self, dataplane: &Dataplane, side: &Side, slots: &[u64], mark: &Mark) {
        if !self.is_active || self.text.len() > MAX_TRACE_BYTES {
            return;
        }
        let program = dataplane.program();
        self.add_changes(program, slots);

        match mark {
            Mark::Part(text) => {
                line!(self.text, "  {text}");
            }
            Mark::Statement(text) => {
                line!(self.text, "    {text}");
            }
            Mark::Key { table, parts } => {
                let info = &program.tables[*table];
                line!(self.text, "  table {}: {}", info.name, NamedValues { names: parts, slots });
                // Looked up before the table is applied, because its action may change the key.
                self.entry =
                    dataplane.matched(side, *table, slots).map(|entry| matched::describe(program, info, &entry));
            }
            Mark::Lookup { hit, action, args, .. } => {
                self.add_lookup_result(*hit, action.as_deref(), NamedValues { names: args, slots });
            }
        }

        if self.text.len() > MAX_TRACE_BYTES {
            line!(self.text, "  … (truncated)");
        }
    }

    fn add_lookup_result(&mut self, is_hit: bool, action: Option<&str>, args: NamedValues<'_>) {
        let entry = self.entry.take();
        if is_hit && let Some(entry) = entry {
            line!(self.text, "    entry {entry}");
        }

        let found = if is_hit { "hit" } else { "miss" };
        if let Some(action) = action {
            line!(self.text, "    {found}: {action}({args})");
        } else {
            line!(self.text, "    {found}: no action");
        }
    }

    /// Adds the values that changed since the previous mark.
    fn add_changes(&mut self, program: &Program, slots: &[u64]) {
        // Most marks follow a branch, which changes nothing.
        if self.previous_slots == slots {
            return;
        }

        // A packet's first mark has no previous values.
        if self.previous_slots.len() == slots.len() {
            for named in &program.names {
                if has_changed(&self.previous_slots, slots, named) {
                    self.add_change(named, slots);
                }
            }
        }

        self.previous_slots.clear();
        self.previous_slots.extend_from_slice(slots);
    }

    fn add_change(&mut self, named: &Named, slots: &[u64]) {
        let old = value(&self.previous_slots, named);
        let new = value(slots, named);
        if old == new {
            return;
        }

        // BMv2 JSON gives a header's validity this name.
        if let Some(header) = named.name.strip_suffix(".$valid$") {
            let state = if new == "0x0" { "not valid any more" } else { "valid" };
            line!(self.text, "      {header} is {state}");
        } else {
            line!(self.text, "      {} = {new} (was {old})", named.name);
        }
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
        let cut_off_before = self.worker.deferred.cut_off;
        self.process(ingress_port, frame, now_us, out);
        self.flags &= !TRACED;

        if self.worker.deferred.cut_off != cut_off_before {
            self.worker.trace.line("dropped: cloned or started again too often");
        }
        self.worker.trace.end()
    }

    /// Continues the trace of a packet from an egress queue.
    pub(super) fn trace_waited(&mut self, port: u16, packet: &DeferredPacket, waited: &QueueingMetadata, now_us: u64) {
        let us = now_us.saturating_sub(waited.since_us);
        let what = format!("from queue {} of port {port}, after {us} us", waited.priority);
        self.worker.trace.resume(&what, packet.ingress_port, &packet.frame);
    }
}

impl Worker {
    /// Adds the result of a run.
    pub(super) fn trace_done(&mut self, result: &RunResult) {
        let frame = &self.out[result.sent.clone()];
        let bytes = frame.len();
        let shown = Hex(frame);
        let text = match result.verdict {
            Verdict::Sent if result.flags & RECIRCULATE != 0 => format!("recirculates, {bytes} bytes: {shown}"),
            Verdict::Sent if bytes > MAX_FRAME => "dropped: longer than a frame can be".to_owned(),
            Verdict::Sent => format!("sent to port {}, {bytes} bytes: {shown}", result.port),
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
    pub(super) fn trace_queued(&mut self, port: u16, priority: u8, is_accepted: bool) {
        let what = if is_accepted { "waits in" } else { "dropped: no room in" };
        self.trace.line(&format!("{what} queue {priority} of port {port}"));
    }

    /// Adds that a deferred packet is resumed.
    pub(super) fn trace_resumed(&mut self, packet: &DeferredPacket) {
        let text = match &packet.start {
            Start::Restart { instance, .. } if *instance == instance::RESUBMITTED => {
                "resubmitted: parsed again".to_owned()
            }
            Start::Restart { .. } => "recirculated: parsed again".to_owned(),
            Start::IngressClone(_) => "clone of the received frame: parsed again".to_owned(),
            Start::Egress(EgressStart { port, rid: None, .. }) => format!("the packet itself continues to port {port}"),
            Start::Egress(EgressStart { port, rid: Some(rid), class, .. }) => {
                let class = if *class == 0 { String::new() } else { format!(", class of service {class}") };
                format!("copy to port {port}, instance {rid}{class}")
            }
        };
        self.trace.line(&text);

        // The previous values are those of another packet.
        self.trace.previous_slots.clear();
        if let Start::Egress(start) = &packet.start {
            self.trace.previous_slots.extend_from_slice(&start.slots);
        }
    }
}

/// Whether a value differs between two sets of slots. It runs for each name at each mark, so the usual value of one
/// word avoids a call of `memcmp`.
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
        if !text.is_empty() {
            let _ = write!(text, "{own:016x}");
        } else if own != 0 {
            // The first word that is not 0 has no leading zeros.
            let _ = write!(text, "0x{own:x}");
        }
    }
    if text.is_empty() { "0x0".to_owned() } else { text }
}

/// Formats each value as `name=value`.
struct NamedValues<'a> {
    names: &'a [Named],
    slots: &'a [u64],
}

impl std::fmt::Display for NamedValues<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        for (index, named) in self.names.iter().enumerate() {
            let comma = if index > 0 { ", " } else { "" };
            write!(f, "{comma}{}={}", named.name, value(self.slots, named))?;
        }
        Ok(())
    }
}

/// Formats the first bytes of a frame.
struct Hex<'a>(&'a [u8]);

impl std::fmt::Display for Hex<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        for byte in self.0.iter().take(SHOWN_BYTES) {
            write!(f, "{byte:02x}")?;
        }
        if self.0.len() > SHOWN_BYTES { f.write_str("…") } else { Ok(()) }
    }
}
