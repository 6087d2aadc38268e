//! The conditions that several of dmux's rules have, such as `iifname "lo"` or `udp dport 53`. Each becomes the
//! expressions that load a value and compare it. `Rule::matching` puts them before an action.

use std::ffi::c_int;

use dmux_wire::Ipv4Prefix;

use super::expression::Expression;
use super::message::Attribute;

/// The places of `saddr` and `daddr` in `struct iphdr`, and of the ports in a TCP or UDP header.
const SOURCE_AT: c_int = 12;
const DESTINATION_AT: c_int = 16;
const SOURCE_PORT_AT: c_int = 0;
const DESTINATION_PORT_AT: c_int = 2;

/// Ends its rule unless the packet is as described.
///
/// Devices are named and not numbered, because a saved ruleset must also load at a boot, when they do not exist yet.
#[derive(Debug, Clone, Copy)]
pub enum Match<'a> {
    FromDevice(&'a str),
    /// From any device whose name starts like this.
    FromDevices(&'a str),
    ToDevice(&'a str),
    NotToDevice(&'a str),
    /// Only for chains of IPv4, like the next.
    Source(Ipv4Prefix),
    Destination(Ipv4Prefix),
    /// The IP protocol number.
    Protocol(u8),
    SourcePort(u16),
    DestinationPort(u16),
    /// The route to the packet's source does not lead through the device from which it has come (RFC 3704).
    FailsReversePath,
}

impl Match<'_> {
    /// The encoded expressions.
    pub(super) fn attributes(self) -> Vec<Attribute> {
        let incoming = Expression::Meta(libc::NFT_META_IIFNAME);
        let outgoing = Expression::Meta(libc::NFT_META_OIFNAME);
        let port = |offset| Expression::TransportHeader { offset, length: 2 };
        match self {
            Self::FromDevice(name) => equals(incoming, &whole_name(name)),
            Self::FromDevices(start) => equals(incoming, start.as_bytes()),
            Self::ToDevice(name) => equals(outgoing, &whole_name(name)),
            Self::NotToDevice(name) => {
                vec![outgoing.attribute(), Expression::Compare(libc::NFT_CMP_NEQ, &whole_name(name)).attribute()]
            }
            Self::Source(prefix) => in_prefix(SOURCE_AT, prefix),
            Self::Destination(prefix) => in_prefix(DESTINATION_AT, prefix),
            Self::Protocol(number) => equals(Expression::Meta(libc::NFT_META_L4PROTO), &[number]),
            Self::SourcePort(number) => equals(port(SOURCE_PORT_AT), &number.to_be_bytes()),
            Self::DestinationPort(number) => equals(port(DESTINATION_PORT_AT), &number.to_be_bytes()),
            Self::FailsReversePath => equals(Expression::ReversePath, &[0; 4]),
        }
    }
}

/// Without its terminator, a name would also match longer ones.
fn whole_name(name: &str) -> Vec<u8> {
    [name.as_bytes(), &[0]].concat()
}

/// Loads a value, and compares as many bytes of it as `value` has.
fn equals(load: Expression<'_>, value: &[u8]) -> Vec<Attribute> {
    vec![load.attribute(), Expression::Compare(libc::NFT_CMP_EQ, value).attribute()]
}

/// Compares the leading bits of the address at this offset in the IPv4 header.
fn in_prefix(offset: c_int, prefix: Ipv4Prefix) -> Vec<Attribute> {
    let mask = u32::MAX.unbounded_shl(u32::BITS - u32::from(prefix.length()));
    let mut attributes = vec![Expression::NetworkHeader { offset, length: 4 }.attribute()];
    attributes.extend(equals(Expression::Mask(mask.to_be_bytes()), &prefix.address().octets()));
    attributes
}
