//! nftables rules, most of which end with the process. They need no nftables program. `netlink-packet-route` has no
//! messages of netfilter, so they are built here.

pub mod foreign;
mod matches;
pub mod selector;

use std::ffi::c_int;
use std::io;

use dmux_kernel::netlink::{self, Netlink};
use netlink_packet_core::{
    DefaultNla, Emitable, NLA_F_NESTED, NLM_F_ACK, NLM_F_APPEND, NLM_F_CREATE, NLM_F_EXCL, NetlinkSerializable,
};

pub use self::matches::Match;
use self::nf_tables::*;

/// Constants of linux/netfilter/nf_tables.h that `libc` lacks.
mod nf_tables {
    pub(super) const NFTA_LIST_ELEM: u16 = 1;
    pub(super) const NFTA_TABLE_NAME: u16 = 1;
    pub(super) const NFTA_TABLE_FLAGS: u16 = 2;
    pub(super) const NFTA_CHAIN_TABLE: u16 = 1;
    pub(super) const NFTA_CHAIN_NAME: u16 = 3;
    pub(super) const NFTA_CHAIN_HOOK: u16 = 4;
    pub(super) const NFTA_CHAIN_TYPE: u16 = 7;
    pub(super) const NFTA_HOOK_HOOKNUM: u16 = 1;
    pub(super) const NFTA_HOOK_PRIORITY: u16 = 2;
    pub(super) const NFTA_RULE_TABLE: u16 = 1;
    pub(super) const NFTA_RULE_CHAIN: u16 = 2;
    pub(super) const NFTA_RULE_EXPRESSIONS: u16 = 4;
    pub(super) const NFTA_EXPR_NAME: u16 = 1;
    pub(super) const NFTA_EXPR_DATA: u16 = 2;
    pub(super) const NFTA_DATA_VALUE: u16 = 1;
    pub(super) const NFTA_DATA_VERDICT: u16 = 2;
    pub(super) const NFTA_VERDICT_CODE: u16 = 1;
    pub(super) const NFTA_META_DREG: u16 = 1;
    pub(super) const NFTA_META_KEY: u16 = 2;
    pub(super) const NFTA_META_SREG: u16 = 3;
    pub(super) const NFTA_CT_SREG: u16 = 4;
    pub(super) const NFTA_CT_DREG: u16 = 1;
    pub(super) const NFTA_CT_KEY: u16 = 2;
    pub(super) const NFTA_PAYLOAD_DREG: u16 = 1;
    pub(super) const NFTA_PAYLOAD_BASE: u16 = 2;
    pub(super) const NFTA_PAYLOAD_OFFSET: u16 = 3;
    pub(super) const NFTA_PAYLOAD_LEN: u16 = 4;
    pub(super) const NFTA_IMMEDIATE_DREG: u16 = 1;
    pub(super) const NFTA_IMMEDIATE_DATA: u16 = 2;
    pub(super) const NFTA_BITWISE_SREG: u16 = 1;
    pub(super) const NFTA_BITWISE_DREG: u16 = 2;
    pub(super) const NFTA_BITWISE_LEN: u16 = 3;
    pub(super) const NFTA_BITWISE_MASK: u16 = 4;
    pub(super) const NFTA_BITWISE_XOR: u16 = 5;
    pub(super) const NFTA_CMP_SREG: u16 = 1;
    pub(super) const NFTA_CMP_OP: u16 = 2;
    pub(super) const NFTA_CMP_DATA: u16 = 3;
    pub(super) const NFTA_EXTHDR_TYPE: u16 = 2;
    pub(super) const NFTA_EXTHDR_OFFSET: u16 = 3;
    pub(super) const NFTA_EXTHDR_LEN: u16 = 4;
    pub(super) const NFTA_EXTHDR_OP: u16 = 6;
    pub(super) const NFTA_EXTHDR_SREG: u16 = 7;
    pub(super) const NFTA_FIB_DREG: u16 = 1;
    pub(super) const NFTA_FIB_RESULT: u16 = 2;
    pub(super) const NFTA_FIB_FLAGS: u16 = 3;
    pub(super) const NFTA_MATCH_NAME: u16 = 1;
    pub(super) const NFTA_MATCH_INFO: u16 = 3;
    pub(super) const NFT_FIB_RESULT_OIF: i32 = 1;
    pub(super) const NFT_FIB_RESULT_ADDRTYPE: i32 = 3;
    pub(super) const NFTA_FIB_F_SADDR: i32 = 1;
    pub(super) const NFTA_FIB_F_DADDR: i32 = 2;
    pub(super) const NFTA_FIB_F_IIF: i32 = 8;
    pub(super) const NFT_EXTHDR_OP_TCPOPT: i32 = 1;
    /// The kernel removes the table when the socket that created it is closed (Linux 5.12).
    pub(super) const NFT_TABLE_F_OWNER: i32 = 2;
}

/// The register that the expressions of a rule use.
const REGISTER: c_int = libc::NFT_REG_1;

/// The packets that a rule applies to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Hook {
    /// IPv4 packets of this machine.
    Ipv4Output,
    /// All received IP packets.
    Prerouting,
    /// All received IPv4 packets.
    Ipv4Prerouting,
    /// The first packets of connections, for a change of their source.
    Ipv4SourceNat,
    Ipv6SourceNat,
    /// IPv6 packets that the kernel forwards.
    Ipv6Forward,
}

impl Hook {
    /// Address family, number of the hook, and name of the chain.
    fn parts(self) -> (c_int, c_int, &'static str) {
        match self {
            Self::Ipv4Output => (libc::NFPROTO_IPV4, libc::NF_INET_LOCAL_OUT, "output"),
            Self::Prerouting => (libc::NFPROTO_INET, libc::NF_INET_PRE_ROUTING, "input"),
            Self::Ipv4Prerouting => (libc::NFPROTO_IPV4, libc::NF_INET_PRE_ROUTING, "prerouting"),
            Self::Ipv4SourceNat => (libc::NFPROTO_IPV4, libc::NF_INET_POST_ROUTING, "postrouting"),
            Self::Ipv6SourceNat => (libc::NFPROTO_IPV6, libc::NF_INET_POST_ROUTING, "postrouting"),
            Self::Ipv6Forward => (libc::NFPROTO_IPV6, libc::NF_INET_FORWARD, "forward"),
        }
    }
}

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
    fn attribute(self) -> DefaultNla {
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

/// The encoded expressions of a rule.
#[derive(Debug)]
pub struct Rule(DefaultNla);

impl Rule {
    pub fn new(expressions: &[Expression<'_>]) -> Self {
        Self::with(&[], expressions)
    }

    /// The rule that takes one action on the packets for which all matches hold.
    pub fn matching(matches: &[Match<'_>], action: Expression<'_>) -> Self {
        Self::with(matches, &[action])
    }

    pub fn with(matches: &[Match<'_>], expressions: &[Expression<'_>]) -> Self {
        let mut attributes: Vec<_> = matches.iter().flat_map(|one| one.attributes()).collect();
        attributes.extend(expressions.iter().map(|expression| expression.attribute()));
        Self(nested(NFTA_RULE_EXPRESSIONS, &attributes))
    }
}

/// A rule, or a chain of them, in a table of its own, as long as this exists. It ends with the process in any case.
#[derive(Debug)]
pub struct OwnedRule {
    _socket: Netlink,
}

impl OwnedRule {
    /// Adds a table whose name begins with `name`, with a rule. Requires CAP_NET_ADMIN, and Linux 5.12 with nftables.
    pub fn new(name: &str, hook: Hook, expressions: &[Expression<'_>]) -> io::Result<Self> {
        Self::chain(name, hook, &[Rule::new(expressions)])
    }

    /// As [`new`](Self::new), with at least one rule. They apply in this order.
    pub fn chain(name: &str, hook: Hook, rules: &[Rule]) -> io::Result<Self> {
        // A ruleset that the owner has saved earlier has this table too, and would not load while it exists under that name.
        let name = format!("{name}-{:08x}", rand::random::<u32>());
        let socket = Netlink::open(libc::NETLINK_NETFILTER)?;
        socket.request(&batch(&new_table(&name, NFT_TABLE_F_OWNER, hook, rules)))?;
        Ok(Self { _socket: socket })
    }
}

/// Adds a table that outlasts the process, with at least one rule. It atomically replaces a table of the same name.
pub fn replace_table(name: &str, hook: Hook, rules: &[Rule]) -> io::Result<()> {
    let mut messages = delete_table(name, hook, 0);
    messages.extend(new_table(name, 0, hook, rules));
    Netlink::open(libc::NETLINK_NETFILTER)?.request(&batch(&messages))
}

/// Removes a table of [`replace_table`] if it exists.
pub fn remove_table(name: &str, hook: Hook) -> io::Result<()> {
    let request = batch(&delete_table(name, hook, NLM_F_ACK));
    match Netlink::open(libc::NETLINK_NETFILTER).and_then(|socket| socket.request(&request)) {
        // A kernel without nftables has no tables.
        Err(error) if matches!(error.raw_os_error(), Some(libc::EPROTONOSUPPORT | libc::EOPNOTSUPP)) => Ok(()),
        result => result,
    }
}

/// The messages that delete a table. They create it first, because a missing table would fail the whole batch.
fn delete_table(name: &str, hook: Hook, flags: u16) -> Vec<u8> {
    let (family, _, _) = hook.parts();
    let table = [text(NFTA_TABLE_NAME, name)];
    let mut messages = command(libc::NFT_MSG_NEWTABLE, family, NLM_F_CREATE, &table);
    messages.extend(command(libc::NFT_MSG_DELTABLE, family, flags, &table));
    messages
}

/// The messages that create a table with one chain.
fn new_table(name: &str, table_flags: c_int, hook: Hook, rules: &[Rule]) -> Vec<u8> {
    let kind = if matches!(hook, Hook::Ipv4SourceNat | Hook::Ipv6SourceNat) { "nat" } else { "filter" };
    let (family, hook, chain_name) = hook.parts();
    // The priority is after that of connection tracking.
    let hook = [number(NFTA_HOOK_HOOKNUM, hook), number(NFTA_HOOK_PRIORITY, libc::NF_IP_PRI_MANGLE)];
    let table = [text(NFTA_TABLE_NAME, name), number(NFTA_TABLE_FLAGS, table_flags)];
    let chain = [
        text(NFTA_CHAIN_TABLE, name),
        text(NFTA_CHAIN_NAME, chain_name),
        nested(NFTA_CHAIN_HOOK, &hook),
        text(NFTA_CHAIN_TYPE, kind),
    ];

    let create = |kind, flags, attributes: &[DefaultNla]| command(kind, family, NLM_F_CREATE | flags, attributes);
    let mut messages = create(libc::NFT_MSG_NEWTABLE, NLM_F_EXCL, &table);
    messages.extend(create(libc::NFT_MSG_NEWCHAIN, NLM_F_EXCL, &chain));
    for (n, Rule(expressions)) in rules.iter().enumerate() {
        let rule = [text(NFTA_RULE_TABLE, name), text(NFTA_RULE_CHAIN, chain_name), expressions.clone()];
        // Only the first answer is read: an error, or else the acknowledgement of the last rule.
        let acknowledge = if n + 1 == rules.len() { NLM_F_ACK } else { 0 };
        messages.extend(create(libc::NFT_MSG_NEWRULE, NLM_F_APPEND | acknowledge, &rule));
    }
    messages
}

fn command(kind: c_int, family: c_int, flags: u16, attributes: &[DefaultNla]) -> Vec<u8> {
    let kind = libc::NFNL_SUBSYS_NFTABLES << 8 | kind;
    netlink::encode(&Message { kind, family, resource: 0, attributes }, flags)
}

/// A transaction: the kernel applies all of its messages or none.
fn batch(messages: &[u8]) -> Vec<u8> {
    [&delimiter(libc::NFNL_MSG_BATCH_BEGIN), messages, &delimiter(libc::NFNL_MSG_BATCH_END)].concat()
}

fn delimiter(kind: c_int) -> Vec<u8> {
    let message = Message { kind, family: libc::AF_UNSPEC, resource: libc::NFNL_SUBSYS_NFTABLES, attributes: &[] };
    netlink::encode(&message, 0)
}

/// A message with `struct nfgenmsg`.
struct Message<'a> {
    kind: c_int,
    family: c_int,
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

fn number(kind: u16, value: c_int) -> DefaultNla {
    DefaultNla::new(kind, value.to_be_bytes().into())
}

fn text(kind: u16, text: &str) -> DefaultNla {
    DefaultNla::new(kind, [text.as_bytes(), &[0]].concat())
}

fn nested(kind: u16, attributes: &[DefaultNla]) -> DefaultNla {
    let mut value = vec![0; attributes.buffer_len()];
    attributes.emit(&mut value);
    DefaultNla::new(kind | NLA_F_NESTED, value)
}

fn expression(name: &str, attributes: &[DefaultNla]) -> DefaultNla {
    nested(NFTA_LIST_ELEM, &[text(NFTA_EXPR_NAME, name), nested(NFTA_EXPR_DATA, attributes)])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_batch_creates_a_table_a_chain_and_its_rules() {
        let rules = [Expression::Accept, Expression::Drop].map(|verdict| Rule::new(&[verdict]));
        let batch = batch(&new_table("dmux", NFT_TABLE_F_OWNER, Hook::Prerouting, &rules));
        let kinds: Vec<_> = netlink::messages(&batch).map(|message| message.message_type()).collect();
        assert_eq!(kinds, [0x10, 0xa00, 0xa03, 0xa06, 0xa06, 0x11]);
    }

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
