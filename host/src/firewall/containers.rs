//! Sends the answers of containers with published ports back into the tunnels.
//!
//! A routing rule for the group's address does that for ordinary servers. A container's answer gets that address only after
//! the kernel has chosen its route. So these rules mark the answers to all connections that have come from dmux's devices,
//! and another routing rule selects the mark.

use std::{fs, io};

use super::openings::GROUP_DEVICES;
use crate::agent::device::DEVICE;
use crate::nftables::{Expression, Hook, OwnedRule, Rule};
use crate::source_rule::ANSWER_MARK;

const TABLE: &str = "dmux-containers";
/// It differs from the mark of answers, because other programs copy a connection's mark to packets of both directions.
const CONNECTION_MARK: u32 = ANSWER_MARK + 1;
/// `IP_CT_DIR_ORIGINAL` and `IP_CT_DIR_REPLY`.
const ORIGINAL: u8 = 0;
const REPLY: u8 = 1;
const FORWARDING: &str = "/proc/sys/net/ipv4/ip_forward";

/// Whether the kernel forwards IPv4, without which no port is published by address translation.
pub(crate) fn may_have_containers() -> bool {
    fs::read_to_string(FORWARDING).is_ok_and(|setting| setting.trim() == "1")
}

#[derive(Debug, Default)]
pub(super) struct ContainerAnswers(Option<OwnedRule>);

impl ContainerAnswers {
    pub fn follow(&mut self, is_member: bool) -> io::Result<()> {
        // The rules turn connection tracking on, which a host without containers should be spared.
        if !is_member || !may_have_containers() {
            self.0 = None;
        } else if self.0.is_none() {
            self.0 = Some(OwnedRule::chain(TABLE, Hook::Prerouting, &rules())?);
        }
        Ok(())
    }
}

fn rules() -> [Rule; 3] {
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
