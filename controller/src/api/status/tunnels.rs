//! The findings of `dmux status` about servers that do not answer in their WireGuard tunnels. Pure.
//!
//! Such a server is a machine that has joined with a token, whose grants let it be a member of anycast groups
//! (load-balanced addresses). The gateway's agent, the daemon that has the tunnels, reports the machines that do not
//! answer, and `gateway.rs` passes each of them here.

use dmux_api::states::{FindingKind, Severity};
use dmux_wire::GatewayId;
use dmux_wire::internal::AGENT_PORT;

use super::clients::{Offers, Supply};
use super::findings::Findings;
use crate::internal::statistics::ListedMember;
use crate::machines::{Grant, Machine};
use crate::problem::Problem;

/// One gateway's view of its servers.
pub(super) struct Servers<'a> {
    pub gateway: GatewayId,
    /// The gateway as commands name it.
    pub name: &'a str,
    /// The groups that this gateway offers, and whether each is served.
    pub offers: &'a Offers,
    pub members: &'a [ListedMember],
}

impl Servers<'_> {
    /// Whether the machine is still a member, or one of its groups is unserved. Otherwise it may have been retired,
    /// which is no fault.
    fn is_needed(&self, machine: &Machine) -> bool {
        let mut unserved = self.offers.groups.iter().filter(|offer| matches!(offer.supply, Supply::Failing));
        self.members.iter().any(|listed| *listed.member.ip() == machine.address())
            || unserved.any(|offer| machine.grants.contains(&Grant::Member { group: offer.service }))
    }

    /// Adds the finding about a machine that does not answer, if the machine is needed.
    pub fn check_silent(&self, findings: &mut Findings, machine: &Machine) {
        if !self.is_needed(machine) {
            return;
        }
        findings.add(Severity::Warning, FindingKind::MemberFailing, Some(self.gateway), || {
            Problem::new(
                format!("{}: machine {} does not answer in its tunnel", self.name, machine.name),
                format!(
                    "check that it runs, that it reaches this gateway, and that UDP port {AGENT_PORT} is open in both \
                     directions; `dmux status` there says more"
                ),
            )
        });
    }
}
