//! Finds out which ports and senders a rule of another program names. `foreign` calls this for each rule that it reads,
//! so that the agent can tell whether a firewall opens a port only for some sources. No IO.
//!
//! `nft` writes `tcp dport 80` as expressions that first load a field and then compare it. iptables writes `--dport 80`
//! as one `match` expression, which contains a C struct of its extension. Both forms are understood, and all else is
//! skipped.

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
/// The direction of a `multiport` match that lists source ports.
const XT_MULTIPORT_SOURCE: u8 = 0;
/// The length of its array of ports.
const XT_MULTI_PORTS: usize = 15;

/// What a rule says about the packets that it applies to.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Selector {
    /// The IP protocol number; `None`: any.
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
    /// Whether the rule lists this destination port. A rule without ports lists none.
    pub fn names_port(&self, protocol: u8, port: u16) -> bool {
        self.protocol.is_none_or(|own| own == protocol) && self.ports.iter().any(|ports| ports.contains(&port))
    }

    /// Reads the list of a rule's expressions.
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
                ("range", Loaded::Port) => selector.on_port_range(data),
                ("lookup", Loaded::Port) => selector.port_set = Some(data.text(NFTA_LOOKUP_SET)),
                ("match", _) => selector.on_iptables_match(&data.text(NFTA_MATCH_NAME), data.bytes(NFTA_MATCH_INFO)),
                _ => loaded = Loaded::Other,
            }
        }
        selector
    }

    /// An expression that loads bytes of a header.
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

    /// An expression that loads a packet's metadata.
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

    fn on_port_range(&mut self, data: Attributes<'_>) {
        if let Some(first) = port(data, NFTA_RANGE_FROM_DATA)
            && let Some(last) = port(data, NFTA_RANGE_TO_DATA)
        {
            self.ports.push(first..=last);
        }
    }

    /// nft may write a range as two comparisons: `>=` opens it, and `<=` then sets its end.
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
        match name {
            "tcp" => self.on_transport_match(TCP, info),
            "udp" => self.on_transport_match(UDP, info),
            "multiport" => self.on_multiport(info),
            "set" | "iprange" | "mac" => self.names_sender = true,
            _ => {}
        }
    }

    /// `struct xt_tcp` and `struct xt_udp` begin with the ranges of source and destination ports.
    fn on_transport_match(&mut self, protocol: u8, info: &[u8]) {
        let (numbers, _) = info.as_chunks();
        let &[_first_source, _last_source, first, last, ..] = numbers else { return };
        let ports = u16::from_ne_bytes(first)..=u16::from_ne_bytes(last);

        // A match without `--dport` has the range of all ports.
        if ports != (0..=u16::MAX) {
            self.protocol = Some(protocol);
            self.ports.push(ports);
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

/// The constant in an attribute.
fn value(data: Attributes<'_>, kind: u16) -> &[u8] {
    data.nested(kind).bytes(NFTA_DATA_VALUE)
}

/// The constant in an attribute, if it has the length of a port.
pub(super) fn port(data: Attributes<'_>, kind: u16) -> Option<u16> {
    value(data, kind).try_into().ok().map(u16::from_be_bytes)
}
