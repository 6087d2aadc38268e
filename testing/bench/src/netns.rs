//! Counters of interfaces.

use std::fs;

use anyhow::{Context, Result};

/// Number of frames that an interface has received.
pub fn received(interface: &str) -> Result<u64> {
    let counters = fs::read_to_string("/proc/thread-self/net/dev").context("/proc/thread-self/net/dev")?;
    received_in(&counters, interface).with_context(|| format!("the interface {interface} is gone"))
}

/// Second column after the name, after two lines of headings.
fn received_in(counters: &str, interface: &str) -> Option<u64> {
    let line = counters.lines().find_map(|l| l.trim_start().strip_prefix(interface)?.strip_prefix(':'))?;
    line.split_ascii_whitespace().nth(1)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counters_are_read_by_interface() {
        let counters = "Inter-|   Receive\n face |bytes packets errs\n  lo: 10 1 0\nveth1: 640 10 0\nveth10: 7 8 9\n";
        assert_eq!(received_in(counters, "veth1"), Some(10));
        assert_eq!(received_in(counters, "veth10"), Some(8));
        assert_eq!(received_in(counters, "veth"), None);
        assert!(received("lo").is_ok());
    }
}
