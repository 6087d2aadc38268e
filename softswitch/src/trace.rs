//! Selection of the packets to trace, and output of their traces.

use std::fs::File;
use std::io::{self, Write};
use std::path::PathBuf;
use std::time::Duration;

use dmux_mechanisms::RateLimiter;

use crate::ports::PortId;

/// Default maximum of traced packets per second.
pub const DEFAULT_TRACES_PER_SECOND: u32 = 10;

/// Packets to trace, and the output.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TraceConfig {
    /// Maximum traced packets per second. Further ones are skipped.
    pub per_second: u32,
    /// Ingress ports of the traced packets; empty for all ports.
    pub ports: Vec<PortId>,
    /// Output file; `None` for the log.
    pub file: Option<PathBuf>,
}

/// Selects packets, and writes their traces.
pub(crate) struct Tracer {
    config: TraceConfig,
    file: Option<File>,
    limiter: RateLimiter,
    skipped: u64,
    number: u64,
}

impl Tracer {
    pub(crate) fn new(config: TraceConfig) -> io::Result<Self> {
        let file = config.file.as_ref().map(File::create).transpose()?;
        Ok(Self { config, file, limiter: RateLimiter::default(), skipped: 0, number: 0 })
    }

    /// Whether to trace a packet received on `port`. `now` is in nanoseconds.
    pub(crate) fn should_trace(&mut self, port: PortId, now: u64) -> bool {
        if !self.config.ports.is_empty() && !self.config.ports.contains(&port) {
            return false;
        }
        if !self.limiter.admits_one(Duration::from_nanos(now), self.config.per_second) {
            self.skipped += 1;
            return false;
        }
        true
    }

    /// Writes the trace of one packet.
    pub(crate) fn write(&mut self, text: &str) {
        self.number += 1;
        let passed_over = match std::mem::take(&mut self.skipped) {
            0 => String::new(),
            n => format!(" ({n} packets skipped)"),
        };
        let block = format!("packet {}{passed_over} {text}", self.number);
        let Some(file) = &mut self.file else {
            tracing::info!(target: "dmux_softswitch::trace", "{block}");
            return;
        };
        if let Err(error) = file.write_all(block.as_bytes()).and_then(|()| file.write_all(b"\n")) {
            tracing::warn!(%error, "the trace file cannot be written: tracing ends");
            self.config.per_second = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn traces_are_limited_by_port_and_rate() {
        let mut tracer = Tracer::new(TraceConfig { per_second: 2, ports: vec![1, 3], file: None }).unwrap();
        let second = 1_000_000_000;
        assert!(!tracer.should_trace(2, 0));
        let wanted: Vec<bool> = (0..4).map(|n| tracer.should_trace(1 + 2 * (n % 2), n.into())).collect();
        assert_eq!(wanted, [true, true, false, false]);
        assert_eq!(tracer.skipped, 2);
        assert!(
            tracer.should_trace(3, second)
                && tracer.should_trace(1, second)
                && !tracer.should_trace(1, second + second / 2 - 1)
        );
    }
}
