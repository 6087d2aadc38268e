//! `--inbound no`: the kernel accepts only answers and connections to open ports, as home routers do (RFC 6092).
//!
//! The rules use connection tracking. So they also cover a LAN behind this host, and connections survive a restart of
//! the client. [`InboundFilter`] installs them in nftables, and [`OpenPorts`] is one value of `--open`.

use std::fmt;
use std::io;
use std::net::Ipv6Addr;
use std::ops::RangeInclusive;
use std::str::FromStr;

use dmux_nftables::{Expression, Hook, Match, OwnedRule, Rule};
use dmux_wire::ipv4::{TCP, UDP};

/// Bits of `ct state`: `NF_CT_STATE_BIT` of linux/netfilter/nf_conntrack_common.h.
const STATE_ESTABLISHED: u32 = 2;
const STATE_RELATED: u32 = 4;
const STATE_NEW: u32 = 8;
/// `dest` of `struct tcphdr` and `struct udphdr`.
const DESTINATION_PORT: Expression<'_> = Expression::TransportHeader { offset: 2, length: 2 };
/// The lower half of `daddr` of `struct ipv6hdr`.
const DESTINATION_IDENTIFIER: Expression<'_> = Expression::NetworkHeader { offset: 32, length: 8 };

/// The errors for the two parts of [`OpenPorts`].
const PORTS_HELP: &str = "write ports and their protocol, as 22/tcp or 60000-61000/udp";
const HOST_HELP: &str = "write the host as the second half of its address, because the prefix may change: 443/tcp@::5";

/// Maximum number of [`OpenPorts`], because all rules are one netlink datagram.
#[doc(hidden)]
pub const MAX_OPEN_PORTS: usize = 128;

/// Ports that accept connections from outside: `22/tcp`, `60000-61000/udp`, or `443/tcp@::5` for a host of the LAN.
#[doc(hidden)]
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OpenPorts {
    ports: RangeInclusive<u16>,
    protocol: Protocol,
    /// Interface identifier of a host of the LAN, which outlasts a change of the prefix. `None`: this host.
    host: Option<u64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Protocol {
    Tcp,
    Udp,
}

impl Protocol {
    fn from_name(name: &str) -> Option<Self> {
        [Self::Tcp, Self::Udp].into_iter().find(|protocol| protocol.name() == name)
    }

    fn name(self) -> &'static str {
        match self {
            Self::Tcp => "tcp",
            Self::Udp => "udp",
        }
    }

    /// The IP protocol number.
    fn number(self) -> u8 {
        match self {
            Self::Tcp => TCP,
            Self::Udp => UDP,
        }
    }
}

impl OpenPorts {
    /// Whether the ports are those of a host of the LAN behind this one.
    pub fn are_on_lan(&self) -> bool {
        self.host.is_some()
    }

    /// The rule that opens the ports: `ct state new meta l4proto PROTOCOL th dport PORTS`, the destination, and
    /// `accept`.
    fn rule(&self, device: &str) -> Rule {
        let protocol = [self.protocol.number()];
        let first = self.ports.start().to_be_bytes();
        let last = self.ports.end().to_be_bytes();

        // A host of the LAN is matched by its interface identifier, and this host by the kernel's type of the address.
        let identifier = self.host.map(u64::to_be_bytes);
        let local = u32::from(libc::RTN_LOCAL).to_ne_bytes();
        let (destination, expected) = match &identifier {
            Some(identifier) => (DESTINATION_IDENTIFIER, &identifier[..]),
            None => (Expression::DestinationType, &local[..]),
        };

        let matches = [
            Expression::Meta(libc::NFT_META_L4PROTO),
            Expression::Compare(libc::NFT_CMP_EQ, &protocol),
            DESTINATION_PORT,
            Expression::Compare(libc::NFT_CMP_GTE, &first),
            Expression::Compare(libc::NFT_CMP_LTE, &last),
            destination,
            Expression::Compare(libc::NFT_CMP_EQ, expected),
        ];
        rule(device, &[&in_state(STATE_NEW)[..], &matches].concat(), Expression::Accept)
    }
}

impl FromStr for OpenPorts {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (ports, host) = match text.split_once('@') {
            Some((ports, host)) => (ports, Some(host)),
            None => (text, None),
        };
        let (ports, protocol) = parse_ports(ports).ok_or(PORTS_HELP)?;
        let host = match host {
            Some(host) => Some(parse_identifier(host).ok_or(HOST_HELP)?),
            None => None,
        };
        Ok(Self { ports, protocol, host })
    }
}

/// Parses `22/tcp` or `60000-61000/udp`.
fn parse_ports(text: &str) -> Option<(RangeInclusive<u16>, Protocol)> {
    let (range, protocol) = text.split_once('/')?;
    let (first, last) = range.split_once('-').unwrap_or((range, range));
    let first: u16 = first.parse().ok()?;
    let last: u16 = last.parse().ok()?;
    if first == 0 || first > last {
        return None;
    }
    Some((first..=last, Protocol::from_name(protocol)?))
}

/// Parses an interface identifier, which is written as an IPv6 address whose upper half is zero.
fn parse_identifier(text: &str) -> Option<u64> {
    let address: Ipv6Addr = text.parse().ok()?;
    let identifier = u64::try_from(address.to_bits()).ok()?;
    if identifier == 0 { None } else { Some(identifier) }
}

impl fmt::Display for OpenPorts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.ports.start())?;
        if self.ports.start() != self.ports.end() {
            write!(f, "-{}", self.ports.end())?;
        }
        write!(f, "/{}", self.protocol.name())?;
        if let Some(host) = self.host {
            write!(f, "@{}", Ipv6Addr::from_bits(host.into()))?;
        }
        Ok(())
    }
}

/// The installed rules. The kernel removes them when this is dropped.
#[derive(Debug)]
pub(super) struct InboundFilter {
    _rules: OwnedRule,
}

impl InboundFilter {
    /// Filters the packets that arrive by a device. Requires CAP_NET_ADMIN, and Linux 5.12 with nftables.
    pub(super) fn new(device: &str, open: &[OpenPorts]) -> io::Result<Self> {
        let mut rules = vec![rule(device, &in_state(STATE_ESTABLISHED | STATE_RELATED), Expression::Accept)];
        rules.extend(open.iter().map(|ports| ports.rule(device)));
        // Also invalid and untracked packets, because the host's answers to them would show that it exists.
        rules.push(rule(device, &[], Expression::Drop));
        Ok(Self { _rules: OwnedRule::chain(&format!("dmux-client-{device}"), Hook::Prerouting, &rules)? })
    }
}

/// `iifname DEVICE MATCHES VERDICT`.
fn rule(device: &str, matches: &[Expression<'_>], verdict: Expression<'_>) -> Rule {
    Rule::with(&[Match::FromDevice(device)], &[matches, &[verdict]].concat())
}

/// `ct state STATES`.
fn in_state(states: u32) -> [Expression<'static>; 3] {
    [
        Expression::Conntrack(libc::NFT_CT_STATE),
        Expression::Mask(states.to_ne_bytes()),
        Expression::Compare(libc::NFT_CMP_NEQ, &[0; 4]),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn open_ports_read_as_they_print() {
        for text in ["22/tcp", "60000-61000/udp", "443/tcp@::5", "1-65535/udp@::1:2:3:4"] {
            assert_eq!(text.parse::<OpenPorts>().unwrap().to_string(), text);
        }
        for bad in ["", "22", "tcp/22", "22/sctp", "0/tcp", "65536/tcp", "9-8/udp", "8-/udp"] {
            assert!(bad.parse::<OpenPorts>().unwrap_err().contains("as 22/tcp"), "{bad}");
        }
        for bad in ["22/tcp@", "22/tcp@::", "22/tcp@2001:db8::5", "22/tcp@10.0.0.5"] {
            assert!(bad.parse::<OpenPorts>().unwrap_err().contains("second half"), "{bad}");
        }
    }
}
