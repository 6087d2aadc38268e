//! Writes the netlink messages of nftables, for `table` and `foreign`. `netlink-packet-route` has none of netfilter.
//!
//! ```text
//!  message:    netlink header │ struct nfgenmsg: family, version, resource │ attributes
//!  attribute:  length │ type │ a number, a text, or further attributes
//! ```

use std::ffi::c_int;
use std::io;

use dmux_kernel::netlink;
use netlink_packet_core::{EmitWriter, Emitable, EncodeError, NLA_F_NESTED, NetlinkMessagePayload, Nla};

/// An attribute with its type.
#[derive(Debug, Clone)]
pub(crate) enum Attribute {
    Value(u16, Vec<u8>),
    Nested(u16, Vec<Attribute>),
}

impl Nla for Attribute {
    fn kind(&self) -> u16 {
        match self {
            Self::Value(kind, _) => *kind,
            Self::Nested(kind, _) => kind | NLA_F_NESTED,
        }
    }

    fn emit_value(&self, out: &mut EmitWriter<'_>) -> Result<(), EncodeError> {
        match self {
            Self::Value(_, value) => out.append(value),
            Self::Nested(_, attributes) => attributes.emit_nested(out)?,
        }
        Ok(())
    }
}

/// A message to nftables. `kind` is an `NFT_MSG_*`, `family` an `NFPROTO_*`, and `flags` are those of netlink.
pub(crate) fn command(kind: c_int, family: c_int, flags: u16, attributes: &[Attribute]) -> io::Result<Vec<u8>> {
    let kind = libc::NFNL_SUBSYS_NFTABLES << 8 | kind;
    netlink::encode(&Message { kind, family, resource: 0, attributes }, flags)
}

/// A transaction: the kernel applies all of its messages or none.
pub(crate) fn batch(messages: &[u8]) -> io::Result<Vec<u8>> {
    Ok([&delimiter(libc::NFNL_MSG_BATCH_BEGIN)?, messages, &delimiter(libc::NFNL_MSG_BATCH_END)?].concat())
}

/// The message that begins or ends a batch.
fn delimiter(kind: c_int) -> io::Result<Vec<u8>> {
    let message = Message { kind, family: libc::AF_UNSPEC, resource: libc::NFNL_SUBSYS_NFTABLES, attributes: &[] };
    netlink::encode(&message, 0)
}

/// A message with `struct nfgenmsg`.
struct Message<'a> {
    kind: c_int,
    family: c_int,
    /// In a delimiter, the subsystem that the batch is for. Otherwise 0.
    resource: c_int,
    attributes: &'a [Attribute],
}

impl Message<'_> {
    fn header(&self) -> [u8; 4] {
        let [high, low] = (self.resource as u16).to_be_bytes();
        [self.family as u8, libc::NFNETLINK_V0 as u8, high, low]
    }
}

impl NetlinkMessagePayload for Message<'_> {
    fn message_type(&self) -> u16 {
        self.kind as u16
    }
}

impl Emitable for Message<'_> {
    fn emit_value(&self, out: &mut EmitWriter<'_>) -> Result<(), EncodeError> {
        out.append(&self.header());
        self.attributes.emit_nested(out)
    }
}

/// An attribute with a number. Unlike most of netlink, nftables has them in network byte order.
pub(crate) fn number(kind: u16, value: c_int) -> Attribute {
    Attribute::Value(kind, value.to_be_bytes().into())
}

/// An attribute with a terminated string.
pub(crate) fn text(kind: u16, text: &str) -> Attribute {
    Attribute::Value(kind, [text.as_bytes(), &[0]].concat())
}

/// An attribute that contains others.
pub(crate) fn nested(kind: u16, attributes: &[Attribute]) -> Attribute {
    Attribute::Nested(kind, attributes.to_vec())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attributes_are_padded_and_counted_in_the_length() {
        let attributes = [Attribute::Value(1, vec![7]), nested(2, &[number(3, 0x0102_0304)])];
        let request =
            netlink::encode(&Message { kind: 24, family: 10, resource: 0, attributes: &attributes }, 4).unwrap();
        assert_eq!(request.len(), 16 + 4 + 8 + 12);
        assert_eq!(request[..8], [&40_u32.to_ne_bytes()[..], &24_u16.to_ne_bytes(), &5_u16.to_ne_bytes()].concat());
        assert_eq!(request[20..28], [&5_u16.to_ne_bytes()[..], &1_u16.to_ne_bytes(), &[7, 0, 0, 0]].concat());
        assert_eq!(request[28..32], [12_u16.to_ne_bytes(), 0x8002_u16.to_ne_bytes()].concat());
    }

    #[test]
    fn an_attribute_that_is_too_long_for_its_length_field_is_refused() {
        let half = Attribute::Value(1, vec![0; 1 << 15]);
        let refused = command(0, 0, 0, &[nested(2, &[half.clone(), half])]).unwrap_err();
        assert_eq!(refused.kind(), io::ErrorKind::InvalidInput);
    }
}
