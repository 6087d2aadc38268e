//! Adds and removes dmux's own tables. Each has one base chain, which gets the packets of a [`Hook`] and has the rules.
//!
//! The table of an [`OwnedRule`] belongs to a netlink socket, so the kernel removes it even after a crash. That of
//! [`replace_table`] stays until it is removed.

use std::ffi::c_int;
use std::io;

use dmux_kernel::netlink::Netlink;
use netlink_packet_core::{NLM_F_ACK, NLM_F_APPEND, NLM_F_CREATE, NLM_F_EXCL};

use super::expression::Expression;
use super::matches::Match;
use super::message::{Attribute, batch, command, nested, number, text};
use super::nf_tables::*;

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

/// The chain for a [`Hook`], in the kernel's terms.
struct BaseChain {
    family: c_int,
    hook_number: c_int,
    name: &'static str,
}

impl Hook {
    fn chain(self) -> BaseChain {
        let (family, hook_number, name) = match self {
            Self::Ipv4Output => (libc::NFPROTO_IPV4, libc::NF_INET_LOCAL_OUT, "output"),
            Self::Prerouting => (libc::NFPROTO_INET, libc::NF_INET_PRE_ROUTING, "input"),
            Self::Ipv4Prerouting => (libc::NFPROTO_IPV4, libc::NF_INET_PRE_ROUTING, "prerouting"),
            Self::Ipv4SourceNat => (libc::NFPROTO_IPV4, libc::NF_INET_POST_ROUTING, "postrouting"),
            Self::Ipv6SourceNat => (libc::NFPROTO_IPV6, libc::NF_INET_POST_ROUTING, "postrouting"),
            Self::Ipv6Forward => (libc::NFPROTO_IPV6, libc::NF_INET_FORWARD, "forward"),
        };
        BaseChain { family, hook_number, name }
    }

    fn chain_type(self) -> &'static str {
        if matches!(self, Self::Ipv4SourceNat | Self::Ipv6SourceNat) { "nat" } else { "filter" }
    }
}

/// The expressions of a rule.
#[derive(Debug)]
pub struct Rule(pub(crate) Attribute);

impl Rule {
    /// The rule with these steps.
    pub fn new(expressions: &[Expression<'_>]) -> Self {
        Self::with(&[], expressions)
    }

    /// The rule that takes one action on the packets for which all matches hold.
    pub fn matching(matches: &[Match<'_>], action: Expression<'_>) -> Self {
        Self::with(matches, &[action])
    }

    /// The rule that runs these steps on the packets for which all matches hold.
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
        // The name is new each time. A ruleset that the host's administrator has saved contains the table of that time,
        // and would not load while an owned table has the same name.
        let name = format!("{name}-{:08x}", rand::random::<u32>());
        let socket = Netlink::open(libc::NETLINK_NETFILTER)?;
        socket.request(&batch(&new_table(&name, NFT_TABLE_F_OWNER, hook, rules)?)?)?;
        Ok(Self { _socket: socket })
    }
}

/// Adds a table that outlasts the process, with at least one rule. It atomically replaces a table of the same name.
pub fn replace_table(name: &str, hook: Hook, rules: &[Rule]) -> io::Result<()> {
    let mut messages = delete_table(name, hook, 0)?;
    messages.extend(new_table(name, 0, hook, rules)?);
    Netlink::open(libc::NETLINK_NETFILTER)?.request(&batch(&messages)?)
}

/// Removes a table of [`replace_table`] if it exists.
pub fn remove_table(name: &str, hook: Hook) -> io::Result<()> {
    let request = batch(&delete_table(name, hook, NLM_F_ACK)?)?;
    match Netlink::open(libc::NETLINK_NETFILTER).and_then(|socket| socket.request(&request)) {
        // A kernel without nftables has no tables.
        Err(error) if matches!(error.raw_os_error(), Some(libc::EPROTONOSUPPORT | libc::EOPNOTSUPP)) => Ok(()),
        result => result,
    }
}

/// The messages that delete a table. They create it first, because a missing table would fail the whole batch.
fn delete_table(name: &str, hook: Hook, flags: u16) -> io::Result<Vec<u8>> {
    let family = hook.chain().family;
    let table = [text(NFTA_TABLE_NAME, name)];
    let mut messages = command(libc::NFT_MSG_NEWTABLE, family, NLM_F_CREATE, &table)?;
    messages.extend(command(libc::NFT_MSG_DELTABLE, family, flags, &table)?);
    Ok(messages)
}

/// The messages that create a table with one chain.
fn new_table(name: &str, table_flags: c_int, hook: Hook, rules: &[Rule]) -> io::Result<Vec<u8>> {
    let BaseChain { family, hook_number, name: chain_name } = hook.chain();
    // With this priority, the chain runs after connection tracking.
    let attachment = [number(NFTA_HOOK_HOOKNUM, hook_number), number(NFTA_HOOK_PRIORITY, libc::NF_IP_PRI_MANGLE)];
    let table = [text(NFTA_TABLE_NAME, name), number(NFTA_TABLE_FLAGS, table_flags)];
    let chain = [
        text(NFTA_CHAIN_TABLE, name),
        text(NFTA_CHAIN_NAME, chain_name),
        nested(NFTA_CHAIN_HOOK, &attachment),
        text(NFTA_CHAIN_TYPE, hook.chain_type()),
    ];

    let create = |kind, flags, attributes: &[Attribute]| command(kind, family, NLM_F_CREATE | flags, attributes);
    let mut messages = create(libc::NFT_MSG_NEWTABLE, NLM_F_EXCL, &table)?;
    messages.extend(create(libc::NFT_MSG_NEWCHAIN, NLM_F_EXCL, &chain)?);
    for (n, Rule(expressions)) in rules.iter().enumerate() {
        let rule = [text(NFTA_RULE_TABLE, name), text(NFTA_RULE_CHAIN, chain_name), expressions.clone()];
        // Only the first answer is read: an error, or else the acknowledgement of the last rule.
        let acknowledge = if n + 1 == rules.len() { NLM_F_ACK } else { 0 };
        messages.extend(create(libc::NFT_MSG_NEWRULE, NLM_F_APPEND | acknowledge, &rule)?);
    }
    Ok(messages)
}

#[cfg(test)]
mod tests {
    use dmux_kernel::netlink;

    use super::*;

    #[test]
    fn the_batch_creates_a_table_a_chain_and_its_rules() {
        let rules = [Expression::Accept, Expression::Drop].map(|verdict| Rule::new(&[verdict]));
        let batch = batch(&new_table("dmux", NFT_TABLE_F_OWNER, Hook::Prerouting, &rules).unwrap()).unwrap();
        let kinds: Vec<_> = netlink::messages(&batch).map(|message| message.message_type()).collect();
        assert_eq!(kinds, [0x10, 0xa00, 0xa03, 0xa06, 0xa06, 0x11]);
    }
}
