//! The nftables rules that let the kernel forward only the packets of a router's clients.
//!
//! Two tables have the same rules, because each kind of table can be lost: one that a process owns ends in a crash, and
//! any other ends with `nft flush ruleset`, which reloading a firewall runs.

use std::ffi::c_int;
use std::io;
use std::path::Path;

use crate::nftables::{self, Expression, Hook, OwnedRule, Rule};

const OWNED_TABLE: &str = "dmux-forwarding-owned";
const LASTING_TABLE: &str = "dmux-forwarding";
/// Exists if br_netfilter is loaded, which shows the frames within a bridge to the filters of forwarded packets.
const BRIDGE_FILTER_SETTING: &str = "/proc/sys/net/bridge/bridge-nf-call-ip6tables";

/// The filter. It stays in effect until this is dropped and [`remove`] is called.
#[derive(Debug)]
pub(super) struct Filter {
    _owned: OwnedRule,
}

impl Filter {
    /// Passes the packets from and to `device`, and those from the `forced` interfaces.
    pub(super) fn add(device: &str, forced: &[&str]) -> io::Result<Self> {
        let mut rules = vec![accept(libc::NFT_META_IIFNAME, device), accept(libc::NFT_META_OIFNAME, device)];
        for interface in forced {
            rules.push(accept(libc::NFT_META_IIFNAME, interface));
        }
        // Only then, because this rule would load br_netfilter.
        if Path::new(BRIDGE_FILTER_SETTING).exists() {
            rules.push(Rule::new(&[Expression::IsBridged, Expression::Accept]));
        }
        rules.push(Rule::new(&[Expression::Drop]));

        let owned = OwnedRule::chain(OWNED_TABLE, Hook::Ipv6Forward, &rules).map_err(explain)?;
        nftables::replace_table(LASTING_TABLE, Hook::Ipv6Forward, &rules).map_err(explain)?;
        Ok(Self { _owned: owned })
    }
}

/// Removes the table that outlasts a process.
pub(super) fn remove() -> io::Result<()> {
    nftables::remove_table(LASTING_TABLE, Hook::Ipv6Forward).map_err(explain)
}

/// By name, because a router that restarts creates its device with another index.
fn accept(key: c_int, interface: &str) -> Rule {
    // Without its terminator, the name would also match longer ones.
    let name = [interface.as_bytes(), &[0]].concat();
    Rule::new(&[Expression::Meta(key), Expression::Compare(libc::NFT_CMP_EQ, &name), Expression::Accept])
}

fn explain(error: io::Error) -> io::Error {
    let remedy = "this requires CAP_NET_ADMIN, and Linux 5.12 with nftables";
    io::Error::new(error.kind(), format!("the filter of forwarded IPv6 packets cannot be changed: {error}; {remedy}"))
}
