//! Reads the netlink attributes in the answers of nftables, for `foreign` and `selector`.
//!
//! An attribute has a type, here `kind`, and a value, which may consist of further attributes. A missing attribute
//! reads as an empty one, so that callers can follow a path of nested attributes and check only its end.

use std::ffi::c_int;

use dmux_kernel::netlink;

/// The attributes of a message, or those inside another attribute.
#[derive(Clone, Copy, Default)]
pub(super) struct Attributes<'a>(pub &'a [u8]);

impl<'a> Attributes<'a> {
    /// The kind and the value of each attribute. None of them if one is malformed.
    pub fn all(self) -> impl Iterator<Item = (u16, &'a [u8])> {
        netlink::attributes(self.0, 0)
    }

    /// The value of the first attribute of this kind.
    pub fn bytes(self, kind: u16) -> &'a [u8] {
        self.all().find(|(found, _)| *found == kind).map_or(&[], |(_, value)| value)
    }

    /// The attributes inside an attribute.
    pub fn nested(self, kind: u16) -> Self {
        Self(self.bytes(kind))
    }

    /// An attribute with a 32-bit number in network byte order.
    pub fn number(self, kind: u16) -> Option<c_int> {
        Some(c_int::from_be_bytes(*self.bytes(kind).first_chunk()?))
    }

    /// An attribute with a string.
    pub fn text(self, kind: u16) -> String {
        until_terminator(self.bytes(kind))
    }
}

/// The text before the first zero byte.
pub(super) fn until_terminator(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes.split(|byte| *byte == 0).next().unwrap_or_default()).into_owned()
}
