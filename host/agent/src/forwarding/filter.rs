//! The nftables rules that let the kernel forward only the packets of a router's clients.
//!
//! Two tables have the same rules, because each kind of table can be lost: one that a process owns ends in a crash, and
//! any other ends with `nft flush ruleset`, which reloading a firewall runs.

use std::io;
use std::path::Path;

use dmux_kernel::link::Link;
use dmux_kernel::netlink::Netlink;
use dmux_nftables::{Expression, Hook, Match, OwnedRule, Rule};

const OWNED_TABLE: &str = "dmux-forwarding-owned";
const LASTING_TABLE: &str = "dmux-forwarding";
/// Exists if br_netfilter is loaded, which shows the frames within a bridge to the filters of forwarded packets.
const BRIDGE_FILTER_SETTING: &str = "/proc/sys/net/bridge/bridge-nf-call-ip6tables";

/// The filter. It stays in effect until this is dropped and [`remove`] is called.
#[derive(Debug)]
pub(super) struct Filter {
    device: String,
    /// The interfaces that forward by the administrator's choice (`force_forwarding`).
    forced: Vec<String>,
    bridges: Vec<String>,
    owned: OwnedRule,
}

impl Filter {
    /// Passes the packets from and to `device`, those from the `forced` interfaces, and those within a bridge.
    pub(super) fn add(device: &str, forced: &[&str]) -> io::Result<Self> {
        let forced: Vec<_> = forced.iter().map(ToString::to_string).collect();
        let bridges = filtered_bridges()?;
        let owned = write(device, &forced, &bridges)?;
        Ok(Self { device: device.to_owned(), forced, bridges, owned })
    }

    /// Follows the bridges that have come or gone, as when Docker starts later.
    pub(super) fn refresh(&mut self) -> io::Result<()> {
        let bridges = filtered_bridges()?;
        if bridges != self.bridges {
            self.owned = write(&self.device, &self.forced, &bridges)?;
            self.bridges = bridges;
        }
        Ok(())
    }
}

/// The bridges whose own frames pass the filter of forwarded packets.
fn filtered_bridges() -> io::Result<Vec<String>> {
    if !Path::new(BRIDGE_FILTER_SETTING).exists() {
        return Ok(Vec::new());
    }
    let links = Link::all(&Netlink::for_routing()?)?;
    Ok(links.into_iter().filter(|link| link.kind.as_deref() == Some("bridge")).map(|link| link.name).collect())
}

/// Adds or replaces both tables. Returns the owned one.
fn write(device: &str, forced: &[String], bridges: &[String]) -> io::Result<OwnedRule> {
    let accept = |matches: &[Match<'_>]| Rule::matching(matches, Expression::Accept);
    let mut rules = vec![accept(&[Match::FromDevice(device)]), accept(&[Match::ToDevice(device)])];
    for interface in forced {
        rules.push(accept(&[Match::FromDevice(interface)]));
    }
    // One rule of iptables' `physdev` would do for all bridges, but nft cannot load a saved ruleset that has it.
    for bridge in bridges {
        rules.push(accept(&[Match::FromDevice(bridge), Match::ToDevice(bridge)]));
    }
    rules.push(Rule::new(&[Expression::Drop]));

    let owned = OwnedRule::chain(OWNED_TABLE, Hook::Ipv6Forward, &rules).map_err(explain)?;
    dmux_nftables::replace_table(LASTING_TABLE, Hook::Ipv6Forward, &rules).map_err(explain)?;
    Ok(owned)
}

/// Removes the table that outlasts a process.
pub(super) fn remove() -> io::Result<()> {
    dmux_nftables::remove_table(LASTING_TABLE, Hook::Ipv6Forward).map_err(explain)
}

fn explain(error: io::Error) -> io::Error {
    let remedy = "this requires CAP_NET_ADMIN, and Linux 5.12 with nftables";
    io::Error::new(error.kind(), format!("the filter of forwarded IPv6 packets cannot be changed: {error}; {remedy}"))
}
