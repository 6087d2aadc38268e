//! IPv6 for the clients of a router whose machine has no prefix for them.
//!
//! The clients get private addresses. [`Masquerade`] translates these to the machine's own address (NAT), and
//! [`Forwarding`] lets the kernel route their packets. Each undoes its changes when it is dropped.
//! The `dmux` program uses only `Masquerade`: its agent turns forwarding on by itself, with `ClientForwarding`.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use dmux_nftables::{Expression, Hook, Match, OwnedRule, Rule};

/// The kernel's IPv6 settings, with a directory for each interface.
const SETTINGS: &str = "/proc/sys/net/ipv6/conf";

/// Gives the machine's own address to the connections from a device, as long as this exists.
#[derive(Debug)]
pub struct Masquerade {
    _rule: OwnedRule,
}

impl Masquerade {
    /// Adds the nftables rule for packets that come from `device` and leave by another one. Fails if there is no such
    /// device.
    pub fn new(device: &str) -> io::Result<Self> {
        dmux_kernel::link::index_of(device).ok_or(io::ErrorKind::NotFound)?;
        let rule = Rule::matching(&[Match::FromDevice(device), Match::NotToDevice(device)], Expression::Masquerade);
        Ok(Self { _rule: OwnedRule::chain(&format!("dmux-nat-{device}"), Hook::Ipv6SourceNat, &[rule])? })
    }
}

/// Makes the kernel forward IPv6 as long as this exists.
#[derive(Debug)]
pub struct Forwarding(Vec<ChangedSetting>);

/// A setting of the kernel that has to be restored.
#[derive(Debug)]
struct ChangedSetting {
    file: PathBuf,
    before: &'static str,
}

impl Forwarding {
    /// Turns forwarding on. Changes nothing if it is on already.
    pub fn enable() -> io::Result<Self> {
        let forwarding = Path::new(SETTINGS).join("all/forwarding");
        let mut changed = Self(Vec::new());
        if has_value(&forwarding, "1") {
            return Ok(changed);
        }

        // A kernel that forwards ignores router advertisements unless `accept_ra` is 2, and would lose its default route.
        for interface in fs::read_dir(SETTINGS)?.flatten() {
            changed.replace(interface.path().join("accept_ra"), "1", "2")?;
        }
        changed.replace(forwarding, "0", "1")?;
        Ok(changed)
    }

    /// Changes a setting to `after` if its value is `before`.
    fn replace(&mut self, file: PathBuf, before: &'static str, after: &str) -> io::Result<()> {
        if has_value(&file, before) {
            fs::write(&file, after)?;
            self.0.push(ChangedSetting { file, before });
        }
        Ok(())
    }
}

impl Drop for Forwarding {
    fn drop(&mut self) {
        for ChangedSetting { file, before } in self.0.iter().rev() {
            // The interface may be gone.
            let _ = fs::write(file, before);
        }
    }
}

fn has_value(file: &Path, value: &str) -> bool {
    fs::read_to_string(file).is_ok_and(|content| content.trim() == value)
}
