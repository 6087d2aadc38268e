//! Veth pairs between a generator and a switch, and their counters.

use std::fs;

use anyhow::{Context, Result};
use dmux_lab::namespace::ip;

/// Creates a veth pair, up at both ends, on which the kernel sends no packets by itself.
pub fn veth(a: &str, b: &str) -> Result<()> {
    ip(&format!("link add {a} type veth peer name {b}"))?;
    for end in [a, b] {
        // Otherwise the kernel sends router solicitations through the switch. Kernels without IPv6 have no such file.
        let disable = format!("/proc/sys/net/ipv6/conf/{end}/disable_ipv6");
        if fs::exists(&disable)? {
            fs::write(&disable, "1").with_context(|| disable.clone())?;
        }
        ip(&format!("link set {end} up"))?;
    }
    Ok(())
}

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
