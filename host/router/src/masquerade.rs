//! IPv6 for clients from a machine that has no prefix for them.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use dmux_nftables::{Expression, Hook, Match, OwnedRule, Rule};

const SETTINGS: &str = "/proc/sys/net/ipv6/conf";

/// Gives the machine's own address to the connections from a device, as long as this exists.
#[derive(Debug)]
pub struct Masquerade {
    _rule: OwnedRule,
}

impl Masquerade {
    pub fn new(device: &str) -> io::Result<Self> {
        dmux_kernel::link::index_of(device).ok_or(io::ErrorKind::NotFound)?;
        let rule = Rule::matching(&[Match::FromDevice(device), Match::NotToDevice(device)], Expression::Masquerade);
        Ok(Self { _rule: OwnedRule::chain(&format!("dmux-nat-{device}"), Hook::Ipv6SourceNat, &[rule])? })
    }
}

/// Makes the kernel forward IPv6 as long as this exists. It has the former values of the settings.
#[derive(Debug)]
pub struct Forwarding(Vec<(PathBuf, &'static str)>);

impl Forwarding {
    pub fn enable() -> io::Result<Self> {
        let has = |file: &Path, value| fs::read_to_string(file).is_ok_and(|now| now.trim() == value);
        let forwarding = Path::new(SETTINGS).join("all/forwarding");
        let mut changed = Self(Vec::new());
        if has(&forwarding, "1") {
            return Ok(changed);
        }

        // A kernel that forwards would otherwise drop its default route.
        let advertisements =
            fs::read_dir(SETTINGS)?.flatten().map(|interface| (interface.path().join("accept_ra"), "1", "2"));
        for (file, before, after) in
            advertisements.chain([(forwarding, "0", "1")]).filter(|(file, before, _)| has(file, before))
        {
            fs::write(&file, after)?;
            changed.0.push((file, before));
        }
        Ok(changed)
    }
}

impl Drop for Forwarding {
    fn drop(&mut self) {
        // An interface may be gone.
        self.0.iter().rev().for_each(|(file, before)| drop(fs::write(file, before)));
    }
}
