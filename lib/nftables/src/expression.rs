//! The steps of a rule, and their encoding as netlink attributes. `Rule` and `Match` are made of them.
//!
//! The kernel runs a rule's expressions in order. One loads a value into a register, and the next compares it, which
//! ends the rule unless the comparison holds. So `ip saddr 192.0.2.1 drop` is a `NetworkHeader`, a `Compare` and a
//! `Drop`.

use std::ffi::c_int;

use super::message::{Attribute, nested, number, text};
use super::nf_tables::*;

/// The register that the expressions of a rule use.
const REGISTER: c_int = libc::NFT_REG_1;

/// A step of a rule. Each reads or writes the rule's one register.
#[derive(Debug, Clone, Copy)]
pub enum Expression<'a> {
    /// Loads a packet's metadata, such as `NFT_META_IIF`, in the machine's byte order.
    Meta(c_int),
    /// Loads a property of a packet's connection, such as `NFT_CT_STATE`, in the machine's byte order.
    Conntrack(c_int),
    /// Stores the register as the mark of the packet.
    SetMark,
    /// Stores the register as the mark of the packet's connection.
    SetConnectionMark,
    /// Loads bytes of the IP header.
    NetworkHeader {
        offset: c_int,
        length: c_int,
    },
    /// Loads bytes of the TCP or UDP header.
    TransportHeader {
        offset: c_int,
        length: c_int,
    },
    /// Loads the type of the destination address, such as `RTN_LOCAL`, in the machine's byte order.
    DestinationType,
    /// Loads the index of the incoming device if the route to the source leads through it, and otherwise 0.
    ReversePath,
    /// Loads a constant.
    Immediate(&'a [u8]),
    /// Keeps only these bits.
    Mask([u8; 4]),
    /// Ends the rule unless a comparison, such as `NFT_CMP_EQ`, holds.
    Compare(c_int, &'a [u8]),
    /// Overwrites bytes of a TCP option.
    SetTcpOption {
        kind: u8,
        offset: c_int,
        length: c_int,
    },
    Accept,
    Drop,
    /// Gives the packet's connection the source address of the outgoing device.
    Masquerade,
}

impl Expression<'_> {
    /// The expression as an element of a rule's list.
    pub(crate) fn attribute(self) -> Attribute {
        match self {
            Self::Meta(key) => expression("meta", &[register(NFTA_META_DREG), number(NFTA_META_KEY, key)]),
            Self::Conntrack(key) => expression("ct", &[register(NFTA_CT_DREG), number(NFTA_CT_KEY, key)]),
            Self::SetMark => {
                expression("meta", &[number(NFTA_META_KEY, libc::NFT_META_MARK), register(NFTA_META_SREG)])
            }
            Self::SetConnectionMark => {
                expression("ct", &[number(NFTA_CT_KEY, libc::NFT_CT_MARK), register(NFTA_CT_SREG)])
            }
            Self::NetworkHeader { offset, length } => payload(libc::NFT_PAYLOAD_NETWORK_HEADER, offset, length),
            Self::TransportHeader { offset, length } => payload(libc::NFT_PAYLOAD_TRANSPORT_HEADER, offset, length),
            Self::DestinationType => route_lookup(NFT_FIB_RESULT_ADDRTYPE, NFTA_FIB_F_DADDR),
            Self::ReversePath => route_lookup(NFT_FIB_RESULT_OIF, NFTA_FIB_F_SADDR | NFTA_FIB_F_IIF),
            Self::Immediate(bytes) => {
                expression("immediate", &[register(NFTA_IMMEDIATE_DREG), value(NFTA_IMMEDIATE_DATA, bytes)])
            }
            Self::Mask(mask) => expression(
                "bitwise",
                &[
                    register(NFTA_BITWISE_SREG),
                    register(NFTA_BITWISE_DREG),
                    number(NFTA_BITWISE_LEN, mask.len() as c_int),
                    value(NFTA_BITWISE_MASK, &mask),
                    value(NFTA_BITWISE_XOR, &[0; 4]),
                ],
            ),
            Self::Compare(operator, bytes) => expression(
                "cmp",
                &[register(NFTA_CMP_SREG), number(NFTA_CMP_OP, operator), value(NFTA_CMP_DATA, bytes)],
            ),
            Self::SetTcpOption { kind, offset, length } => expression(
                "exthdr",
                &[
                    Attribute::Value(NFTA_EXTHDR_TYPE, vec![kind]),
                    number(NFTA_EXTHDR_OFFSET, offset),
                    number(NFTA_EXTHDR_LEN, length),
                    number(NFTA_EXTHDR_OP, NFT_EXTHDR_OP_TCPOPT),
                    register(NFTA_EXTHDR_SREG),
                ],
            ),
            Self::Accept => verdict(libc::NF_ACCEPT),
            Self::Drop => verdict(libc::NF_DROP),
            Self::Masquerade => expression("masq", &[]),
        }
    }
}

/// Loads bytes at an offset from the start of a header, which `base` selects.
fn payload(base: c_int, offset: c_int, length: c_int) -> Attribute {
    let attributes = [
        register(NFTA_PAYLOAD_DREG),
        number(NFTA_PAYLOAD_BASE, base),
        number(NFTA_PAYLOAD_OFFSET, offset),
        number(NFTA_PAYLOAD_LEN, length),
    ];
    expression("payload", &attributes)
}

/// Decides about the packet, by loading a code such as `NF_DROP` into the verdict register.
fn verdict(code: c_int) -> Attribute {
    let verdict = nested(NFTA_DATA_VERDICT, &[number(NFTA_VERDICT_CODE, code)]);
    let data = nested(NFTA_IMMEDIATE_DATA, &[verdict]);
    expression("immediate", &[number(NFTA_IMMEDIATE_DREG, libc::NFT_REG_VERDICT), data])
}

/// Loads a `result` of the lookup of a route. The `flags` say which of the packet's addresses and devices are looked
/// up.
fn route_lookup(result: c_int, flags: c_int) -> Attribute {
    let attributes = [register(NFTA_FIB_DREG), number(NFTA_FIB_RESULT, result), number(NFTA_FIB_FLAGS, flags)];
    expression("fib", &attributes)
}

/// An attribute that names [`REGISTER`].
fn register(kind: u16) -> Attribute {
    number(kind, REGISTER)
}

/// An attribute with a constant.
fn value(kind: u16, bytes: &[u8]) -> Attribute {
    nested(kind, &[Attribute::Value(NFTA_DATA_VALUE, bytes.to_vec())])
}

/// An expression of the kind that the kernel knows by this name.
fn expression(name: &str, attributes: &[Attribute]) -> Attribute {
    nested(NFTA_LIST_ELEM, &[text(NFTA_EXPR_NAME, name), nested(NFTA_EXPR_DATA, attributes)])
}
