//! The ports and senders that another program's rule names, in the expressions of nft and in the matches of iptables. Pure.

use std::ffi::c_int;
use std::ops::RangeInclusive;

use dmux_wire::ipv4::{TCP, UDP};

use super::attributes::Attributes;
use super::nf_tables::*;

/// Further constants of linux/netfilter/nf_tables.h.
const NFTA_LOOKUP_SET: u16 = 1;
const NFTA_RANGE_FROM_DATA: u16 = 3;
const NFTA_RANGE_TO_DATA: u16 = 4;
/// The places of `protocol` and `saddr` in `struct iphdr`, of `saddr` in `struct ipv6hdr`, and of a destination port.
const PROTOCOL_AT: c_int = 9;
const SOURCE_AT: c_int = 12;
const IPV6_SOURCE_AT: c_int = 8;
const DESTINATION_PORT_AT: c_int = 2;
/// Of `struct xt_multiport_v1`.
const XT_MULTIPORT_SOURCE: u8 = 0;
const XT_MULTI_PORTS: usize = 15;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Selector {
    pub protocol: Option<u8>,
    /// The destination ports.
    pub ports: Vec<RangeInclusive<u16>>,
    /// The name of a set with further ones, which the caller has to read.
    pub port_set: Option<String>,
    /// It names source addresses, or the interface at which packets arrive.
    pub names_sender: bool,
}

/// What the last expression has loaded, which the next one compares.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Loaded {
    Protocol,
    Port,
    Other,
}

impl Selector {
    pub fn names_port(&self, protocol: u8, port: u16) -> bool {
        self.protocol.is_none_or(|own| own == protocol) && self.ports.iter().any(|ports| ports.contains(&port))
    }

    pub(super) fn parse(expressions: Attributes<'_>) -> Self {
        let mut selector = Self::default();
        let mut loaded = Loaded::Other;
        for (_, expression) in expressions.all() {
            let expression = Attributes(expression);
            let data = expression.nested(NFTA_EXPR_DATA);
            match (expression.text(NFTA_EXPR_NAME).as_str(), loaded) {
                ("payload", _) => loaded = selector.on_payload(data),
                ("meta", _) => loaded = selector.on_meta(data),
                ("cmp", Loaded::Protocol) => selector.protocol = value(data, NFTA_CMP_DATA).first().copied(),
                ("cmp", Loaded::Port) => selector.on_port_comparison(data),
                ("range", Loaded::Port) => {
                    let bounds = port(data, NFTA_RANGE_FROM_DATA).zip(port(data, NFTA_RANGE_TO_DATA));
                    selector.ports.extend(bounds.map(|(first, last)| first..=last));
                }
                ("lookup", Loaded::Port) => selector.port_set = Some(data.text(NFTA_LOOKUP_SET)),
                ("match", _) => selector.on_iptables_match(&data.text(NFTA_MATCH_NAME), data.bytes(NFTA_MATCH_INFO)),
                _ => loaded = Loaded::Other,
            }
        }
        selector
    }

    fn on_payload(&mut self, data: Attributes<'_>) -> Loaded {
        match (data.number(NFTA_PAYLOAD_BASE), data.number(NFTA_PAYLOAD_OFFSET)) {
            (Some(libc::NFT_PAYLOAD_TRANSPORT_HEADER), Some(DESTINATION_PORT_AT)) => Loaded::Port,
            (Some(libc::NFT_PAYLOAD_NETWORK_HEADER), Some(PROTOCOL_AT)) => Loaded::Protocol,
            (Some(libc::NFT_PAYLOAD_NETWORK_HEADER), Some(SOURCE_AT | IPV6_SOURCE_AT)) => {
                self.names_sender = true;
                Loaded::Other
            }
            _ => Loaded::Other,
        }
    }

    fn on_meta(&mut self, data: Attributes<'_>) -> Loaded {
        match data.number(NFTA_META_KEY) {
            Some(libc::NFT_META_L4PROTO) => Loaded::Protocol,
            Some(libc::NFT_META_IIF | libc::NFT_META_IIFNAME) => {
                self.names_sender = true;
                Loaded::Other
            }
            _ => Loaded::Other,
        }
    }

    /// nft writes a range as two comparisons.
    fn on_port_comparison(&mut self, data: Attributes<'_>) {
        let Some(port) = port(data, NFTA_CMP_DATA) else { return };
        match data.number(NFTA_CMP_OP) {
            Some(libc::NFT_CMP_EQ) => self.ports.push(port..=port),
            Some(libc::NFT_CMP_GTE) => self.ports.push(port..=u16::MAX),
            Some(libc::NFT_CMP_LTE) => {
                let first = self.ports.pop().map_or(0, |ports| *ports.start());
                self.ports.push(first..=port);
            }
            _ => {}
        }
    }

    fn on_iptables_match(&mut self, name: &str, info: &[u8]) {
        let numbers: Vec<_> = info.as_chunks().0.iter().map(|bytes| u16::from_ne_bytes(*bytes)).collect();
        match (name, &numbers[..]) {
            // `struct xt_tcp` and `struct xt_udp` begin with the ranges of source and destination ports.
            ("tcp" | "udp", &[_, _, first, last, ..]) if (first, last) != (0, u16::MAX) => {
                self.protocol = Some(if name == "tcp" { TCP } else { UDP });
                self.ports.push(first..=last);
            }
            ("multiport", _) => self.on_multiport(info),
            ("set" | "iprange" | "mac", _) => self.names_sender = true,
            _ => {}
        }
    }

    /// `struct xt_multiport_v1`: the direction, the count, the ports, and a flag for each port that begins a range.
    fn on_multiport(&mut self, info: &[u8]) {
        let [direction, count, rest @ ..] = info else { return };
        let Some((ports, flags)) = rest.split_at_checked(2 * XT_MULTI_PORTS) else { return };
        if *direction == XT_MULTIPORT_SOURCE {
            return;
        }

        let ports = ports.as_chunks().0.iter().map(|bytes| u16::from_ne_bytes(*bytes));
        let mut entries = ports.zip(flags).take(usize::from(*count));
        while let Some((first, begins_range)) = entries.next() {
            let last = if *begins_range == 0 { first } else { entries.next().map_or(first, |(last, _)| last) };
            self.ports.push(first..=last);
        }
    }
}

fn value(data: Attributes<'_>, kind: u16) -> &[u8] {
    data.nested(kind).bytes(NFTA_DATA_VALUE)
}

pub(super) fn port(data: Attributes<'_>, kind: u16) -> Option<u16> {
    value(data, kind).try_into().ok().map(u16::from_be_bytes)
}
