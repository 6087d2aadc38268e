//! The rules that a machine needs in a firewall that denies by default. Pure.
//!
//! Each rule matches one of dmux's devices, whose daemon has filtered the packets already. The rules use nothing else
//! that iptables might not understand, because ufw and Docker refuse to work with a table that has such a rule.
//!
//! `DEVICE` is the agent's own, behind which the tunnels are. A *member*, a server in an anycast group, also has
//! devices for its groups, whose names start with `GROUP_DEVICES`. *Visitors* are the clients of groups.

use std::ffi::c_int;

use dmux_host_base::agent_devices::{DEVICE, GROUP_DEVICES};
use dmux_nftables::foreign::Chain;
use dmux_nftables::{Expression, Rule};
use dmux_wire::ipv6::ICMPV6;
use libc::{NF_INET_FORWARD, NF_INET_LOCAL_IN, NF_INET_LOCAL_OUT};

/// The end of a name that stands for all devices with its start, as in iptables.
const WILDCARD: char = '+';
/// The start of the comment on each of dmux's rules.
const COMMENT: &str = "dmux: ";

/// What a machine does.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Needs {
    /// A gateway whose visitors arrive at the machine's own address.
    pub has_public_ports: bool,
    pub is_member: bool,
    /// The devices of its IPv6 client and of its IPv6 router.
    pub client_device: Option<String>,
    pub router_device: Option<String>,
}

/// Whether a rule is about the packets from a device, or to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Side {
    From,
    To,
}

/// Which of a device's packets a rule accepts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Packets {
    All,
    /// For devices on which only IPv6 needs a rule. The rule itself does not test the IP version.
    AllUnlessInIpv4Table,
    Icmpv6,
}

/// One rule that accepts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Opening {
    hook: c_int,
    side: Side,
    pub device: String,
    packets: Packets,
}

impl Needs {
    /// The rules for a machine that does this.
    pub(super) fn openings(&self) -> Vec<Opening> {
        let mut all = Vec::new();
        let mut open =
            |hook, side, device: &str, packets| all.push(Opening { hook, side, device: device.to_owned(), packets });

        open(NF_INET_LOCAL_IN, Side::From, DEVICE, Packets::All);
        open(NF_INET_LOCAL_OUT, Side::To, DEVICE, Packets::All);
        // The kernel forwards a gateway's answers to visitors, and a member's visitors to a container.
        if self.has_public_ports || self.is_member {
            open(NF_INET_FORWARD, Side::From, DEVICE, Packets::All);
        }
        if self.is_member {
            let groups = format!("{GROUP_DEVICES}{WILDCARD}");
            open(NF_INET_LOCAL_IN, Side::From, &groups, Packets::All);
            open(NF_INET_FORWARD, Side::From, &groups, Packets::All);
            // Answers over IPv4 leave by the agent's device.
            open(NF_INET_LOCAL_OUT, Side::To, &groups, Packets::AllUnlessInIpv4Table);
        }

        // For router advertisements. The administrator's rules decide about connections from and to the IPv6 internet.
        if let Some(device) = &self.client_device {
            open(NF_INET_LOCAL_IN, Side::From, device, Packets::Icmpv6);
            open(NF_INET_LOCAL_OUT, Side::To, device, Packets::Icmpv6);
        }
        if let Some(device) = &self.router_device {
            open(NF_INET_FORWARD, Side::From, device, Packets::AllUnlessInIpv4Table);
            open(NF_INET_FORWARD, Side::To, device, Packets::AllUnlessInIpv4Table);
        }
        all
    }
}

impl Opening {
    /// Whether the rule belongs before the default of this base chain.
    pub fn applies_to(&self, chain: &Chain) -> bool {
        chain.hook == self.hook && (self.packets == Packets::All || chain.family != libc::NFPROTO_IPV4)
    }

    /// Whether a firewall that dmux cannot change most likely passes these packets anyway, as firewalld does.
    pub fn is_usually_open(&self) -> bool {
        self.packets == Packets::Icmpv6
    }

    /// The device's name without a wildcard.
    pub fn device_prefix(&self) -> &str {
        self.device.trim_end_matches(WILDCARD)
    }

    /// The encoded rule.
    pub fn rule(&self) -> Rule {
        let mut name = self.device_prefix().as_bytes().to_vec();
        // The kernel compares only the given bytes, so a whole name needs its final zero.
        if !self.device.ends_with(WILDCARD) {
            name.push(0);
        }
        let interface = if self.side == Side::From { libc::NFT_META_IIFNAME } else { libc::NFT_META_OIFNAME };

        let mut expressions = vec![Expression::Meta(interface), Expression::Compare(libc::NFT_CMP_EQ, &name)];
        if self.packets == Packets::Icmpv6 {
            expressions
                .extend([Expression::Meta(libc::NFT_META_L4PROTO), Expression::Compare(libc::NFT_CMP_EQ, &[ICMPV6])]);
        }
        expressions.push(Expression::Accept);
        Rule::new(&expressions)
    }

    /// The comment by which a later run knows the rule.
    pub fn comment(&self) -> String {
        let side = if self.side == Side::From { "from" } else { "to" };
        format!("{COMMENT}{side} {}", self.device)
    }
}

/// Whether a rule with this comment is an [`Opening`], and not the administrator's own rule about dmux.
pub(super) fn is_comment_of_dmux(comment: &str) -> bool {
    let Some((side, device)) = comment.strip_prefix(COMMENT).and_then(|rest| rest.split_once(' ')) else {
        return false;
    };
    matches!(side, "from" | "to") && !device.contains(' ')
}
