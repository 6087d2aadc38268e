//! The steps of a rule.

use std::ffi::c_int;

use netlink_packet_core::DefaultNla;

use super::message::{nested, number, text};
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
    /// These two store the register as the mark of the packet, and as that of its connection.
    SetMark,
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
    Masquerade,
}

impl Expression<'_> {
    pub(crate) fn attribute(self) -> DefaultNla {
        let register = |kind| number(kind, REGISTER);
        let value = |kind, bytes: &[u8]| nested(kind, &[DefaultNla::new(NFTA_DATA_VALUE, bytes.to_vec())]);
        let payload = |base, offset, length| {
            let attributes = [
                register(NFTA_PAYLOAD_DREG),
                number(NFTA_PAYLOAD_BASE, base),
                number(NFTA_PAYLOAD_OFFSET, offset),
                number(NFTA_PAYLOAD_LEN, length),
            ];
            expression("payload", &attributes)
        };
        let verdict = |code| {
            let verdict = nested(NFTA_DATA_VERDICT, &[number(NFTA_VERDICT_CODE, code)]);
            let data = nested(NFTA_IMMEDIATE_DATA, &[verdict]);
            expression("immediate", &[number(NFTA_IMMEDIATE_DREG, libc::NFT_REG_VERDICT), data])
        };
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
                    DefaultNla::new(NFTA_EXTHDR_TYPE, vec![kind]),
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

fn route_lookup(result: c_int, flags: c_int) -> DefaultNla {
    let attributes = [number(NFTA_FIB_DREG, REGISTER), number(NFTA_FIB_RESULT, result), number(NFTA_FIB_FLAGS, flags)];
    expression("fib", &attributes)
}

fn expression(name: &str, attributes: &[DefaultNla]) -> DefaultNla {
    nested(NFTA_LIST_ELEM, &[text(NFTA_EXPR_NAME, name), nested(NFTA_EXPR_DATA, attributes)])
}
