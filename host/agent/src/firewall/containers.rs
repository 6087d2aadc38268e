//! Sends the answers of containers with published ports back into the agent's tunnels.
//!
//! This is for a *member*: a machine that serves an anycast group, whose clients, the *visitors*, arrive through dmux's
//! devices. The answers of an ordinary server have the group's address as their source, by which a routing rule leads
//! them back. A container's answer gets that address only after the kernel has chosen its route. So these rules set a
//! firewall mark on the answers to all connections that have come from dmux's devices, and another routing rule selects
//! that mark.
//!
//! A visitor may have an address in the container's own network, as a container on the gateway does. The container
//! would look for it on its bridge, so a NAT gives that visitor the bridge's address instead.

use std::io;
use std::net::IpAddr;

use dmux_host_base::agent_devices::{DEVICE, GROUP_DEVICES};
use dmux_netdev::kernel::may_have_containers;
use dmux_netdev::source_rule::ANSWER_MARK;
use dmux_nftables::{Expression, Hook, Match, OwnedRule, Rule};
use dmux_wire::Ipv4Prefix;
use dmux_wire::internal::INNER_PREFIX;

/// The start of the names of both tables. Each gets a random end.
const TABLE: &str = "dmux-containers";
/// The mark on a visitor's connection in the kernel's connection tracking. It differs from the mark on the packets of
/// answers, because other programs copy a connection's mark to packets of both directions.
const CONNECTION_MARK: u32 = ANSWER_MARK + 1;
/// `IP_CT_DIR_ORIGINAL` and `IP_CT_DIR_REPLY`.
const ORIGINAL: u8 = 0;
const REPLY: u8 = 1;

/// The agent's tables for containers, while it needs them.
#[derive(Debug, Default)]
pub(super) struct ContainerAnswers {
    marks: Option<OwnedRule>,
    /// The NAT, with the networks for which it was made.
    nat: Option<(Vec<Ipv4Prefix>, OwnedRule)>,
}

impl ContainerAnswers {
    /// Adds, updates or removes the tables.
    pub fn update(&mut self, is_member: bool) -> io::Result<()> {
        // The rules turn connection tracking on, which a host without containers should be spared.
        if !is_member || !may_have_containers() {
            *self = Self::default();
            return Ok(());
        }
        if self.marks.is_none() {
            self.marks = Some(OwnedRule::chain(TABLE, Hook::Prerouting, &marking_rules())?);
        }

        let networks = local_networks()?;
        if networks.is_empty() {
            self.nat = None;
        } else if self.nat.as_ref().is_none_or(|(known, _)| *known != networks) {
            let rules: Vec<_> = networks.iter().copied().map(translate_visitors_from).collect();
            self.nat = Some((networks, OwnedRule::chain(TABLE, Hook::Ipv4SourceNat, &rules)?));
        }
        Ok(())
    }
}

/// The IPv4 networks on this machine's links, except that of the agent's tunnels.
fn local_networks() -> io::Result<Vec<Ipv4Prefix>> {
    let mut networks = Vec::new();
    for own in dmux_kernel::address::all()? {
        let IpAddr::V4(address) = own.address else { continue };
        let network = Ipv4Prefix::containing(address, own.prefix_length);
        if !address.is_loopback() && network != INNER_PREFIX && network != Ipv4Prefix::host(address) {
            networks.push(network);
        }
    }
    Ok(networks)
}

/// The rule that gives visitors with an address in a local network the machine's own address there.
fn translate_visitors_from(network: Ipv4Prefix) -> Rule {
    let if_visitor = [
        Expression::Conntrack(libc::NFT_CT_MARK),
        Expression::Compare(libc::NFT_CMP_EQ, &CONNECTION_MARK.to_ne_bytes()),
        Expression::Masquerade,
    ];
    Rule::with(&[Match::Source(network), Match::Destination(network)], &if_visitor)
}

/// The rules that mark the connections of visitors, and then their answers.
fn marking_rules() -> [Rule; 3] {
    let mark_answer = Rule::new(&[
        Expression::Conntrack(libc::NFT_CT_MARK),
        Expression::Compare(libc::NFT_CMP_EQ, &CONNECTION_MARK.to_ne_bytes()),
        Expression::Conntrack(libc::NFT_CT_DIRECTION),
        Expression::Compare(libc::NFT_CMP_EQ, &[REPLY]),
        Expression::Immediate(&ANSWER_MARK.to_ne_bytes()),
        Expression::SetMark,
    ]);
    [mark_connection(DEVICE), mark_connection(GROUP_DEVICES), mark_answer]
}

/// For the connections from all devices whose names start like this.
fn mark_connection(devices: &str) -> Rule {
    Rule::new(&[
        Expression::Meta(libc::NFT_META_IIFNAME),
        Expression::Compare(libc::NFT_CMP_EQ, devices.as_bytes()),
        Expression::Conntrack(libc::NFT_CT_DIRECTION),
        Expression::Compare(libc::NFT_CMP_EQ, &[ORIGINAL]),
        Expression::Immediate(&CONNECTION_MARK.to_ne_bytes()),
        Expression::SetConnectionMark,
    ])
}
