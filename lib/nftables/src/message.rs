//! Writes the netlink messages of nftables, for `table` and `foreign`. `netlink-packet-route` has none of netfilter.
//!
//! ```text
//!  message:    netlink header │ struct nfgenmsg: family, version, resource │ attributes
//!  attribute:  length │ type │ a number, a text, or further attributes
//! ```

use std::ffi::c_int;

use dmux_kernel::netlink;
use netlink_packet_core::{DefaultNla, Emitable, NLA_F_NESTED, NetlinkSerializable};

/// A message to nftables. `kind` is an `NFT_MSG_*`, `family` an `NFPROTO_*`, and `flags` are those of netlink.
pub(crate) fn command(kind: c_int, family: c_int, flags: u16, attributes: &[DefaultNla]) -> Vec<u8> {
    let kind = libc::NFNL_SUBSYS_NFTABLES << 8 | kind;
    netlink::encode(&Message { kind, family, resource: 0, attributes }, flags)
}

/// A transaction: the kernel applies all of its messages or none.
pub(crate) fn batch(messages: &[u8]) -> Vec<u8> {
    [&delimiter(libc::NFNL_MSG_BATCH_BEGIN), messages, &delimiter(libc::NFNL_MSG_BATCH_END)].concat()
}

/// The message that begins or ends a batch.
fn delimiter(kind: c_int) -> Vec<u8> {
    let message = Message { kind, family: libc::AF_UNSPEC, resource: libc::NFNL_SUBSYS_NFTABLES, attributes: &[] };
    netlink::encode(&message, 0)
}

/// A message with `struct nfgenmsg`.
struct Message<'a> {
    kind: c_int,
    family: c_int,
    /// In a delimiter, the subsystem that the batch is for. Otherwise 0.
    resource: c_int,
    attributes: &'a [DefaultNla],
}

impl Message<'_> {
    fn header(&self) -> [u8; 4] {
        let [high, low] = (self.resource as u16).to_be_bytes();
        [self.family as u8, libc::NFNETLINK_V0 as u8, high, low]
    }
}

impl NetlinkSerializable for Message<'_> {
    fn message_type(&self) -> u16 {
        self.kind as u16
    }

    fn buffer_len(&self) -> usize {
        self.header().len() + self.attributes.buffer_len()
    }

    fn serialize(&self, buffer: &mut [u8]) {
        let (header, attributes) = buffer.split_at_mut(self.header().len());
        header.copy_from_slice(&self.header());
        self.attributes.emit(attributes);
    }
}

/// An attribute with a number. Unlike most of netlink, nftables has them in network byte order.
pub(crate) fn number(kind: u16, value: c_int) -> DefaultNla {
    DefaultNla::new(kind, value.to_be_bytes().into())
}

/// An attribute with a terminated string.
pub(crate) fn text(kind: u16, text: &str) -> DefaultNla {
    DefaultNla::new(kind, [text.as_bytes(), &[0]].concat())
}

/// An attribute that contains others.
pub(crate) fn nested(kind: u16, attributes: &[DefaultNla]) -> DefaultNla {
    let mut value = vec![0; attributes.buffer_len()];
    attributes.emit(&mut value);
    DefaultNla::new(kind | NLA_F_NESTED, value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attributes_are_padded_and_counted_in_the_length() {
        let attributes = [DefaultNla::new(1, vec![7]), nested(2, &[number(3, 0x0102_0304)])];
        let request = netlink::encode(&Message { kind: 24, family: 10, resource: 0, attributes: &attributes }, 4);
        assert_eq!(request.len(), 16 + 4 + 8 + 12);
        assert_eq!(request[..8], [&40_u32.to_ne_bytes()[..], &24_u16.to_ne_bytes(), &5_u16.to_ne_bytes()].concat());
        assert_eq!(request[20..28], [&5_u16.to_ne_bytes()[..], &1_u16.to_ne_bytes(), &[7, 0, 0, 0]].concat());
        assert_eq!(request[28..32], [12_u16.to_ne_bytes(), 0x8002_u16.to_ne_bytes()].concat());
    }
}
