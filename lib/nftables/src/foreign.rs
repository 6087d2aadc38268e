//! Reads and changes the chains of other programs, so that the agent can put its rules into the host's firewall. The
//! chains of iptables are among them, unless it is the legacy variant.
//!
//! A rule is not decoded in full. A [`ForeignRule`] says only whether the rule is about certain packets, and what it
//! does with them. A rule's *handle* is the kernel's number for it.

use std::ffi::c_int;
use std::io::{self, Read, Write};
use std::ops::RangeInclusive;
use std::time::Duration;

use dmux_kernel::netlink::{self, NLMSG_DONE, NLMSG_ERROR, Netlink};
use netlink_packet_core::{NLM_F_ACK, NLM_F_APPEND, NLM_F_CREATE, NLM_F_DUMP, NLM_F_MULTIPART};

use super::attributes::{Attributes, until_terminator};
use super::message::{Attribute, batch, command, text};
use super::nf_tables::*;
use super::selector::{self, Selector};
use super::table::Rule;

/// Further constants of linux/netfilter/nf_tables.h.
const NFTA_GEN_ID: u16 = 1;
const NFTA_CHAIN_POLICY: u16 = 5;
const NFTA_RULE_HANDLE: u16 = 3;
const NFTA_RULE_POSITION: u16 = 6;
const NFTA_RULE_USERDATA: u16 = 7;
const NFTA_VERDICT_CHAIN: u16 = 2;
const NFTA_SET_ELEM_LIST_TABLE: u16 = 1;
const NFTA_SET_ELEM_LIST_SET: u16 = 2;
const NFTA_SET_ELEM_LIST_ELEMENTS: u16 = 3;
const NFTA_SET_ELEM_KEY: u16 = 1;
const NFTA_SET_ELEM_FLAGS: u16 = 3;
/// The type of a comment among a rule's user data, by the convention of nft and iptables.
const COMMENT: u8 = 0;
/// Length of `struct nfgenmsg`, which starts with the address family.
const HEADER_LEN: usize = 4;
/// Length of the kernel's longest datagram in a dump.
const MAX_DATAGRAM: usize = 32 * 1024;
/// Time to wait for each datagram.
const TIMEOUT: Duration = Duration::from_secs(1);
/// The metadata that tells kinds of packets apart, but no hosts or services.
const GENERAL_METADATA: [c_int; 3] = [libc::NFT_META_PKTTYPE, libc::NFT_META_L4PROTO, libc::NFT_META_NFPROTO];

/// A base chain that filters.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Chain {
    /// Such as `NFPROTO_INET`.
    pub family: c_int,
    pub table: String,
    pub name: String,
    /// Such as `NF_INET_LOCAL_IN`.
    pub hook: c_int,
    /// Whether it drops the packets that no rule accepts.
    pub drops_by_policy: bool,
}

/// What a rule does with the packets that it matches.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum Effect {
    Accept,
    /// Drops or rejects.
    Deny,
    /// The same, but only for one protocol or kind of packets, or up to a rate.
    DenySome,
    Log,
    Return,
    /// By `jump` or `goto`.
    Enter(String),
    #[default]
    Other,
}

/// As much of a rule as the agent's `firewall` needs.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ForeignRule {
    pub handle: u64,
    pub comment: Option<String>,
    /// It matches only certain addresses, ports, interfaces or states of connections.
    pub is_specific: bool,
    pub selector: Selector,
    pub effect: Effect,
}

/// Sends a query, and passes the address family and the attributes of each answer to `each`.
fn query(request: &[u8], mut each: impl FnMut(c_int, Attributes<'_>)) -> io::Result<()> {
    let mut socket = netlink::subscribe(libc::NETLINK_NETFILTER, 0)?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    socket.write_all(request)?;

    let mut datagram = vec![0; MAX_DATAGRAM];
    loop {
        let length = socket.read(&mut datagram)?;
        for message in netlink::messages(&datagram[..length]) {
            let (header, attributes) =
                message.payload().split_first_chunk::<HEADER_LEN>().ok_or(io::ErrorKind::InvalidData)?;
            let [family, ..] = *header;
            match message.message_type() {
                NLMSG_DONE => return Ok(()),
                // Its payload starts with the negated error number.
                NLMSG_ERROR => return Err(io::Error::from_raw_os_error(-c_int::from_ne_bytes(*header))),
                _ => each(family.into(), Attributes(attributes)),
            }
            if message.flags() & NLM_F_MULTIPART == 0 {
                return Ok(());
            }
        }
    }
}

/// A number that each change of the ruleset raises.
pub fn generation() -> io::Result<c_int> {
    let mut id = None;
    query(&command(libc::NFT_MSG_GETGEN, libc::AF_UNSPEC, 0, &[])?, |_, answer| id = answer.number(NFTA_GEN_ID))?;
    id.ok_or(io::ErrorKind::InvalidData.into())
}

/// The base chains that filter IP packets.
pub fn chains() -> io::Result<Vec<Chain>> {
    let mut all = Vec::new();
    query(&command(libc::NFT_MSG_GETCHAIN, libc::AF_UNSPEC, NLM_F_DUMP, &[])?, |family, chain| {
        let is_for_ip = [libc::NFPROTO_IPV4, libc::NFPROTO_IPV6, libc::NFPROTO_INET].contains(&family);
        if is_for_ip
            && chain.text(NFTA_CHAIN_TYPE) == "filter"
            && let Some(hook) = chain.nested(NFTA_CHAIN_HOOK).number(NFTA_HOOK_HOOKNUM)
        {
            all.push(Chain {
                family,
                table: chain.text(NFTA_CHAIN_TABLE),
                name: chain.text(NFTA_CHAIN_NAME),
                hook,
                drops_by_policy: chain.number(NFTA_CHAIN_POLICY) == Some(libc::NF_DROP),
            });
        }
    })?;
    Ok(all)
}

impl Chain {
    /// The rules of a chain in this chain's table.
    pub fn rules_of(&self, name: &str) -> io::Result<Vec<ForeignRule>> {
        self.read_rules(&[text(NFTA_RULE_TABLE, &self.table), text(NFTA_RULE_CHAIN, name)])
    }

    /// The rules of all chains in this chain's table, with the ports of their sets.
    pub fn rules_of_table(&self) -> io::Result<Vec<ForeignRule>> {
        let mut rules = self.read_rules(&[text(NFTA_RULE_TABLE, &self.table)])?;
        for ForeignRule { selector, .. } in &mut rules {
            if let Some(set) = selector.port_set.take() {
                selector.ports.extend(self.ports_in(&set)?);
            }
        }
        Ok(rules)
    }

    /// The rules of the table or chain that these attributes name.
    fn read_rules(&self, place: &[Attribute]) -> io::Result<Vec<ForeignRule>> {
        let request = command(libc::NFT_MSG_GETRULE, self.family, NLM_F_DUMP, place)?;
        let mut rules = Vec::new();
        query(&request, |_, rule| rules.push(parse_rule(rule)))?;
        Ok(rules)
    }

    /// The ports in a set. A set with ranges has an element for the first port of each range, and one with the flag
    /// `INTERVAL_END` for the port after its last.
    fn ports_in(&self, set: &str) -> io::Result<Vec<RangeInclusive<u16>>> {
        let name = [text(NFTA_SET_ELEM_LIST_TABLE, &self.table), text(NFTA_SET_ELEM_LIST_SET, set)];
        let mut firsts = Vec::new();
        let mut ends = Vec::new();
        query(&command(libc::NFT_MSG_GETSETELEM, self.family, NLM_F_DUMP, &name)?, |_, answer| {
            for (_, element) in answer.nested(NFTA_SET_ELEM_LIST_ELEMENTS).all() {
                let element = Attributes(element);
                let flags = element.number(NFTA_SET_ELEM_FLAGS).unwrap_or_default();
                let list = if flags & libc::NFT_SET_ELEM_INTERVAL_END == 0 { &mut firsts } else { &mut ends };
                list.extend(selector::port(element, NFTA_SET_ELEM_KEY));
            }
        })?;

        if ends.is_empty() {
            return Ok(firsts.into_iter().map(|port| port..=port).collect());
        }

        let mut ranges = Vec::new();
        for first in firsts {
            let next_end = ends.iter().filter(|end| **end > first).min();
            let last = next_end.map_or(u16::MAX, |end| end - 1);
            ranges.push(first..=last);
        }
        Ok(ranges)
    }

    /// Whether any rule in this chain's table has this text, such as the name of an interface.
    pub fn table_mentions(&self, word: &str) -> io::Result<bool> {
        let table = [text(NFTA_RULE_TABLE, &self.table)];
        let mut is_found = false;
        query(&command(libc::NFT_MSG_GETRULE, self.family, NLM_F_DUMP, &table)?, |_, rule| {
            is_found |= rule.0.windows(word.len()).any(|bytes| bytes == word.as_bytes());
        })?;
        Ok(is_found)
    }

    /// Changes the chain `name` in this chain's table, in one transaction. Deletes the rules with the `old` handles,
    /// and adds the `new` rules with their comments: in front of the rule with the handle `before`, or else at the end.
    pub fn replace(&self, name: &str, old: &[u64], new: &[(Rule, String)], before: Option<u64>) -> io::Result<()> {
        let handle = |kind, handle: u64| Attribute::Value(kind, handle.to_be_bytes().into());
        let chain = vec![text(NFTA_RULE_TABLE, &self.table), text(NFTA_RULE_CHAIN, name)];

        let mut changes = Vec::new();
        for &rule in old {
            let mut attributes = chain.clone();
            attributes.push(handle(NFTA_RULE_HANDLE, rule));
            changes.push(Change { kind: libc::NFT_MSG_DELRULE, flags: 0, attributes });
        }
        for (Rule(expressions), comment) in new {
            let mut attributes = chain.clone();
            attributes.extend([expressions.clone(), comment_attribute(comment)]);
            let mut flags = NLM_F_CREATE;
            match before {
                Some(rule) => attributes.push(handle(NFTA_RULE_POSITION, rule)),
                None => flags |= NLM_F_APPEND,
            }
            changes.push(Change { kind: libc::NFT_MSG_NEWRULE, flags, attributes });
        }

        // Only the first answer is read: an error, or else the acknowledgement of the last change.
        let Some(last) = changes.last_mut() else { return Ok(()) };
        last.flags |= NLM_F_ACK;

        let mut messages = Vec::new();
        for change in &changes {
            messages.extend(command(change.kind, self.family, change.flags, &change.attributes)?);
        }
        Netlink::open(libc::NETLINK_NETFILTER)?.request(&batch(&messages)?)
    }
}

/// A message that adds or deletes a rule.
struct Change {
    kind: c_int,
    flags: u16,
    attributes: Vec<Attribute>,
}

/// The user data of a rule with a comment: its type, its length, and its terminated text.
fn comment_attribute(comment: &str) -> Attribute {
    let length = comment.len() as u8 + 1;
    Attribute::Value(NFTA_RULE_USERDATA, [&[COMMENT, length], comment.as_bytes(), &[0]].concat())
}

fn parse_rule(attributes: Attributes<'_>) -> ForeignRule {
    let handle = attributes.bytes(NFTA_RULE_HANDLE).first_chunk().map_or(0, |bytes| u64::from_be_bytes(*bytes));
    let selector = Selector::parse(attributes.nested(NFTA_RULE_EXPRESSIONS));
    let mut rule = ForeignRule { handle, selector, ..ForeignRule::default() };
    if let [COMMENT, _length, comment @ ..] = attributes.bytes(NFTA_RULE_USERDATA) {
        rule.comment = Some(until_terminator(comment));
    }

    // An expression that is not known here makes the rule count as specific.
    let mut has_condition = false;
    for (_, expression) in attributes.nested(NFTA_RULE_EXPRESSIONS).all() {
        let expression = Attributes(expression);
        let data = expression.nested(NFTA_EXPR_DATA);
        match expression.text(NFTA_EXPR_NAME).as_str() {
            "counter" => {}
            "limit" | "cmp" => has_condition = true,
            "meta" if data.number(NFTA_META_KEY).is_some_and(|key| GENERAL_METADATA.contains(&key)) => {}
            "log" => rule.effect = Effect::Log,
            "reject" => rule.effect = Effect::Deny,
            "immediate" => rule.effect = effect_of(data.nested(NFTA_IMMEDIATE_DATA).nested(NFTA_DATA_VERDICT)),
            // The extensions of iptables. Matches and targets have their names in attributes of the same number.
            "match" | "target" => match data.text(NFTA_MATCH_NAME).as_str() {
                "limit" => has_condition = true,
                "comment" => rule.comment = Some(data.text(NFTA_MATCH_INFO)),
                "LOG" | "NFLOG" => rule.effect = Effect::Log,
                "REJECT" => rule.effect = Effect::Deny,
                _ => rule.is_specific = true,
            },
            _ => rule.is_specific = true,
        }
    }

    if has_condition && rule.effect == Effect::Deny {
        rule.effect = Effect::DenySome;
    }
    rule
}

fn effect_of(verdict: Attributes<'_>) -> Effect {
    match verdict.number(NFTA_VERDICT_CODE) {
        Some(libc::NF_ACCEPT) => Effect::Accept,
        Some(libc::NF_DROP) => Effect::Deny,
        Some(libc::NFT_RETURN) => Effect::Return,
        Some(libc::NFT_JUMP | libc::NFT_GOTO) => Effect::Enter(verdict.text(NFTA_VERDICT_CHAIN)),
        _ => Effect::Other,
    }
}
